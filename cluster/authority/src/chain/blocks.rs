//! The blocks that a quorum of providers shows, and the check of a view that another node proposes.

use std::time::{Duration, Instant};

use dstack_protocol::chain::{Block, Grant, View};
use serde_json::{Value, json};

use super::panel::Panel;
use super::provider::{Fault, bytes, quantity};
use crate::error::AuthorityError;

/// How long a provider is given to get a block that others have, or to answer after a quorum has.
pub(super) const CATCH_UP: Duration = Duration::from_millis(300);

/// How far the settled block of another node's view may be behind, seconds. A node could otherwise hold it back for ever.
const SETTLED_LAG_S_MAX: u64 = 900;

fn block(answer: Result<Value, Fault>) -> Result<Block, Fault> {
    let answer = answer?;
    let member = |name| answer.get(name).unwrap_or(&Value::Null);
    let (number, time) = (quantity(member("number"))?, quantity(member("timestamp"))?);
    Ok(Block { number, time, hash: bytes(member("hash"))?, state_root: bytes(member("stateRoot"))? })
}

const fn settled_tag(grant: Grant) -> &'static str {
    match grant {
        Grant::Safe => "safe",
        Grant::Head | Grant::Finalized => "finalized",
    }
}

/// Runs two requests at once.
fn both<A: Send, B>(
    first: impl FnOnce() -> Result<A, AuthorityError> + Send,
    second: impl FnOnce() -> Result<B, AuthorityError>,
) -> Result<(A, B), AuthorityError> {
    let no_thread = || AuthorityError::Chain("this machine has no thread left".to_owned());
    std::thread::scope(|scope| {
        let (first, second) = (std::thread::Builder::new().spawn_scoped(scope, first).map_err(|_| no_thread())?, second());
        Ok((first.join().map_err(|_| no_thread())??, second?))
    })
}

impl Panel {
    /// The lowest number that a provider gives for a tag such as `latest`, and the highest that a quorum has reached.
    ///
    /// A silent provider must not delay each view. But where the first answers are far apart on the newest block, a frozen provider may be
    /// among them, and the slower ones decide.
    fn heights(&self, tag: &str) -> Result<(u64, u64), AuthorityError> {
        let (mut blocks, mut faults, mut deadline) = (Vec::<Block>::new(), Vec::new(), None::<Instant>);
        let reached = |blocks: &[Block]| blocks.len().checked_sub(self.quorum).and_then(|at| blocks.get(at)).copied();
        let answers = self.ask(("eth_getBlockByNumber", json!([tag, false])), block, false);
        while let Some(answer) =
            deadline.map_or_else(|| answers.recv().ok(), |at| answers.recv_timeout(at.saturating_duration_since(Instant::now())).ok())
        {
            match answer {
                Ok(block) => blocks.insert(blocks.partition_point(|other| other.number < block.number), block),
                Err(fault) => faults.push(fault),
            }
            match reached(&blocks).zip(blocks.last()).map(|(reached, top)| top.number - reached.number) {
                Some(0) if tag == "latest" => break,
                Some(apart) if apart <= 1 || tag != "latest" => _ = deadline.get_or_insert_with(|| Instant::now() + CATCH_UP),
                _ => {}
            }
        }
        let numbers = blocks.first().zip(reached(&blocks)).map(|(lowest, reached)| (lowest.number, reached.number));
        numbers.ok_or_else(|| self.no_quorum(&format!("the {tag} block"), &faults))
    }

    /// The block with this number on which a quorum agrees.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`].
    pub fn block(&self, number: u64) -> Result<Block, AuthorityError> {
        let agreed = self.agreed(("eth_getBlockByNumber", json!([format!("{number:#x}"), false])), block)?;
        let other = || AuthorityError::Chain(format!("the providers gave block {} in place of {number}", agreed.number));
        if agreed.number == number { Ok(agreed) } else { Err(other()) }
    }

    /// The newest block on which a quorum agrees.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`].
    pub fn head(&self) -> Result<Block, AuthorityError> {
        // A liar can claim a block that only some honest providers have, and then withhold it.
        let (_, number) = self.heights("latest")?;
        self.block(number).or_else(|error| self.block(number.saturating_sub(1)).map_err(|_| error))
    }

    /// Checks that the settled block of the last view is still part of the chain. Later blocks alone would not show its loss.
    fn require_kept(&self, last: Option<&View>) -> Result<(), AuthorityError> {
        match last.map(|last| last.settled) {
            Some(settled) if self.block(settled.number)? != settled => Err(AuthorityError::Rewritten { number: settled.number }),
            _ => Ok(()),
        }
    }

    /// The view that may follow `last`.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`], [`AuthorityError::Rewritten`].
    pub fn observe(&self, grant: Grant, last: Option<&View>) -> Result<View, AuthorityError> {
        self.newest(grant, last, SETTLED_LAG_S_MAX / 2)
    }

    /// Its settled block is that of the slowest provider, if that is less than `lag_s` behind. Providers settle at different times, and a
    /// liar could otherwise show the later block to the proposer and the earlier one to the signers.
    fn newest(&self, grant: Grant, last: Option<&View>, lag_s: u64) -> Result<View, AuthorityError> {
        let settled = || {
            let ((lowest, reached), floor) = (self.heights(settled_tag(grant))?, last.map_or(0, |last| last.settled.number));
            let (lowest, reached) = (lowest.max(floor), self.block(reached.max(floor))?);
            let slowest = (lag_s > 0 && lowest < reached.number).then(|| self.block(lowest).ok()).flatten();
            Ok(slowest.filter(|block| reached.time.saturating_sub(block.time) < lag_s).unwrap_or(reached))
        };
        let (((), settled), head) = both(|| both(|| self.require_kept(last), settled), || self.head())?;
        // Some chains settle a block at once, so the answer that came later can be ahead.
        Ok(View { head: if settled.number > head.number { settled } else { head }, settled })
    }

    /// Checks that these providers show `view` too. It returns for how long a later block has existed, by the chain's time or by
    /// the clock's `now_s`, whichever is later.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`], [`AuthorityError::Rewritten`].
    pub fn confirm(&self, grant: Grant, view: &View, last: Option<&View>, now_s: u64) -> Result<Duration, AuthorityError> {
        let shows = |claimed: &Block| match self.block(claimed.number)? == *claimed {
            true => Ok(()),
            false => Err(AuthorityError::Chain(format!("the providers have another block {}", claimed.number))),
        };
        let check = || {
            let (own, _) = both(|| self.newest(grant, last, 0), || both(|| shows(&view.head), || shows(&view.settled)))?;
            if own.settled.number < view.settled.number {
                return Err(AuthorityError::Chain(format!("the providers have not settled block {}", view.settled.number)));
            }
            if own.settled.time.saturating_sub(view.settled.time) > SETTLED_LAG_S_MAX {
                return Err(AuthorityError::Chain(format!("the providers have settled much later blocks than {}", view.settled.number)));
            }
            let (lag_s, blocks) = (own.head.time.saturating_sub(view.head.time), own.head.number.saturating_sub(view.head.number));
            let successor_s = lag_s.checked_div(blocks).map(|block_time_s| view.head.time + block_time_s);
            Ok(Duration::from_secs(successor_s.map_or(0, |time_s| own.head.time.max(now_s).saturating_sub(time_s))))
        };
        check().or_else(|_| {
            std::thread::sleep(CATCH_UP);
            check()
        })
    }
}
