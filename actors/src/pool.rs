//! Pool of identical actors that compute, each on its own thread.
//!
//! In the simulator a pool has one actor and no thread (ADR 0040).

use std::sync::{Arc, Mutex, PoisonError};

use actix::{Actor, Addr, Handler, MailboxError, Message, MessageResult, SyncArbiter, SyncContext};
use dstack_runtime::blocking;

/// A handler that needs no actix context.
pub(crate) trait Serve<M: Message> {
    fn serve(&mut self, message: M) -> M::Result;
}

pub(crate) enum Pool<A: Unpin + 'static> {
    Threads(Addr<OnThread<A>>),
    Inline(Arc<Mutex<A>>),
}

impl<A: Send + Unpin + 'static> Pool<A> {
    pub(crate) fn start(threads: usize, actor: impl Fn() -> A + Send + Sync + 'static) -> Self {
        if blocking::is_inline() {
            return Self::Inline(Arc::new(Mutex::new(actor())));
        }
        Self::Threads(SyncArbiter::start(threads.max(1), move || OnThread(actor())))
    }

    pub(crate) async fn send<M>(&self, message: M) -> Result<M::Result, MailboxError>
    where
        M: Message<Result: Send> + Send + 'static,
        A: Serve<M>,
    {
        match self {
            Self::Threads(address) => address.send(message).await,
            Self::Inline(actor) => {
                let actor = Arc::clone(actor);
                let served = blocking::spawn(move || actor.lock().unwrap_or_else(PoisonError::into_inner).serve(message));
                served.await.map_err(|_| MailboxError::Closed)
            }
        }
    }
}

impl<A: Unpin + 'static> Clone for Pool<A> {
    fn clone(&self) -> Self {
        match self {
            Self::Threads(address) => Self::Threads(address.clone()),
            Self::Inline(actor) => Self::Inline(Arc::clone(actor)),
        }
    }
}

pub(crate) struct OnThread<A>(A);

impl<A: Unpin + 'static> Actor for OnThread<A> {
    type Context = SyncContext<Self>;
}

impl<A: Serve<M> + Unpin + 'static, M: Message> Handler<M> for OnThread<A> {
    type Result = MessageResult<M>;

    fn handle(&mut self, message: M, _context: &mut Self::Context) -> Self::Result {
        MessageResult(self.0.serve(message))
    }
}
