//! The log as the ceremony task sees it. An attack that alters proposals here works whether or not its node leads.

use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ports::{Later, Log};
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::state::State;
use dstack_protocol::{Refusal, RefusalCode, Seat};
use tokio::sync::watch;

use crate::injection::{self, Effect};

pub(crate) struct Intercepted {
    pub(crate) seat: Seat,
    pub(crate) log: Arc<dyn Log>,
}

impl Log for Intercepted {
    fn propose(&self, mut command: Command, patience: Duration) -> Later<Result<CommandAnswer, Refusal>> {
        for fault in injection::active().iter().filter(|fault| fault.nodes.contains(&self.seat)) {
            let Effect::Proposals(alter) = &fault.effect else { continue };
            let before = command.clone();
            let proposes = alter(&mut command);
            if !proposes || command != before {
                fault.hit();
            }
            if !proposes {
                return Box::pin(async { Err(Refusal::new(RefusalCode::NoLeader, "an answer", "a withheld proposal")) });
            }
        }
        self.log.propose(command, patience)
    }

    fn show(&self, read: &mut dyn FnMut(Option<&State>)) -> Result<(), Refusal> {
        self.log.show(read)
    }

    fn received_size(&self) -> u64 {
        self.log.received_size()
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.log.applied()
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.log.changes()
    }

    fn leads(&self) -> bool {
        self.log.leads()
    }
}
