//! The blocks that a quorum of providers shows, and the check of a view that another node proposes.

use std::time::Duration;

use dstack_protocol::chain::{Block, Grant, View};
use serde_json::{Value, json};

use super::panel::Panel;
use super::provider::{Fault, bytes, quantity};
use crate::error::AuthorityError;

/// How long a provider is given to get a block that another node has seen.
const CATCH_UP: Duration = Duration::from_millis(300);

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
    /// The highest number that a quorum has reached for a tag such as `latest`. It waits for slow providers only while the others differ.
    fn height(&self, tag: &str) -> Result<u64, AuthorityError> {
        let (mut numbers, mut faults) = (Vec::new(), Vec::new());
        let reached = |numbers: &[u64]| numbers.len().checked_sub(self.quorum).and_then(|at| numbers.get(at)).copied();
        for answer in self.ask(("eth_getBlockByNumber", json!([tag, false])), block, false) {
            match answer {
                Ok(block) => numbers.insert(numbers.partition_point(|number| *number < block.number), block.number),
                Err(fault) => faults.push(fault),
            }
            if reached(&numbers).is_some_and(|number| numbers.last() == Some(&number)) {
                break;
            }
        }
        reached(&numbers).ok_or_else(|| self.no_quorum(&format!("the {tag} block"), &faults))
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
        let number = self.height("latest")?;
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
        let settled = || self.block(self.height(settled_tag(grant))?.max(last.map_or(0, |last| last.settled.number)));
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
            let (own, _) = both(|| self.observe(grant, last), || both(|| shows(&view.head), || shows(&view.settled)))?;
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
