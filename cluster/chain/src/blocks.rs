//! The blocks that a quorum of providers shows, and the check of a view that another node proposes.

use std::time::Duration;

use dstack_authority::AuthorityError;
use dstack_protocol::chain::{Block, Grant, View};
use serde_json::{Value, json};

use super::panel::Panel;
use super::provider::{Fault, bytes, quantity};

/// How long a provider is given to get a block that others have.
pub(super) const CATCH_UP: Duration = Duration::from_millis(300);

/// How far the settled block of another node's view may be behind, seconds. A node could otherwise hold it back for ever.
pub const SETTLED_LAG_S_MAX: u64 = 900;

/// How far apart the newest blocks of honest providers may be on a fast chain, seconds.
const HEADS_APART_S: u64 = 2;

/// What providers claim for a tag. Only `reached` has a quorum behind it.
#[derive(Clone, Copy)]
struct Claims {
    lowest: u64,
    /// The highest number that a quorum has reached.
    reached: u64,
    top: Block,
    /// Whether each provider has answered or failed.
    are_complete: bool,
}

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

/// Some chains settle a block at once, so an answer about the settled block can be ahead of one about the head.
const fn view_of(head: Block, settled: Block) -> View {
    View { head: if settled.number > head.number { settled } else { head }, settled }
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
    /// The providers' claims for a tag such as `latest`. Once a quorum has the highest, the rest can only change `lowest`.
    fn claims(&self, tag: &str, needs_lowest: bool) -> Result<Claims, AuthorityError> {
        let (mut blocks, mut faults, mut claims) = (Vec::<Block>::new(), Vec::new(), None);
        let mut answers = self.ask(("eth_getBlockByNumber", json!([tag, false])), block, false);
        while let Some(answer) = answers.next() {
            match answer {
                Ok(block) => blocks.insert(blocks.partition_point(|other| other.number < block.number), block),
                Err(fault) => faults.push(fault),
            }
            let reached = blocks.len().checked_sub(self.quorum).and_then(|index| blocks.get(index));
            let (Some(lowest), Some(reached), Some(&top)) = (blocks.first(), reached, blocks.last()) else { continue };
            let are_complete = blocks.len() + faults.len() == self.providers.len();
            claims = Some(Claims { lowest: lowest.number, reached: reached.number, top, are_complete });
            match reached.number == top.number {
                true if needs_lowest => answers.hurry(),
                true => break,
                false => {}
            }
        }
        claims.ok_or_else(|| self.no_quorum(&format!("the {tag} block"), &faults))
    }

    /// The block that `choose` takes with a short wait for slow providers, so that a silent one does not hold up each view. A liar gains
    /// from a missing claim, so all get their full time if that block is below `floor`, or more than one block and `apart_s` behind a claim.
    fn promptly(
        &self,
        (floor, apart_s): (u64, u64),
        choose: impl Fn(&Self) -> Result<(Block, Claims), AuthorityError>,
    ) -> Result<Block, AuthorityError> {
        let is_enough = |(block, Claims { top, are_complete, .. }): &(Block, Claims)| {
            let is_close = top.number.saturating_sub(block.number) <= 1 || top.time.saturating_sub(block.time) <= apart_s;
            block.number >= floor && (is_close || *are_complete)
        };
        self.hurried().and_then(|hurried| choose(&hurried).ok()).filter(is_enough).map_or_else(|| choose(self), Ok).map(|(block, _)| block)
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
        self.head_from(0)
    }

    fn head_from(&self, floor: u64) -> Result<Block, AuthorityError> {
        self.promptly((floor, HEADS_APART_S), |panel| {
            // A liar can claim a block that only some honest providers have, and then withhold it.
            let claims = panel.claims("latest", false)?;
            let earlier = |error| panel.block(claims.reached.saturating_sub(1)).map_err(|_| error);
            Ok((panel.block(claims.reached).or_else(earlier)?, claims))
        })
    }

    /// Checks that the settled block of the last view is still part of the chain. Later blocks alone would not show its loss.
    fn require_kept(&self, last: Option<&View>) -> Result<(), AuthorityError> {
        match last.map(|last| last.settled) {
            Some(settled) if self.block(settled.number)? != settled => Err(AuthorityError::Rewritten { number: settled.number }),
            _ => Ok(()),
        }
    }

    /// The view for a reader that proposes none. It reads the head last, so that a slow provider cannot make it old.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`].
    pub fn current(&self, grant: Grant) -> Result<View, AuthorityError> {
        let settled = self.block(self.claims(settled_tag(grant), false)?.reached)?;
        Ok(view_of(self.head()?, settled))
    }

    /// The view that may follow `last`.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`], [`AuthorityError::Rewritten`].
    pub fn observe(&self, grant: Grant, last: Option<&View>) -> Result<View, AuthorityError> {
        self.newest(grant, last, None)
    }

    /// A proposer takes the settled block of the slowest provider, unless that is far behind. Providers settle at different times, and a liar
    /// could otherwise show the later block to the proposer and the earlier one to the signers, which check the `proposed` view.
    fn newest(&self, grant: Grant, last: Option<&View>, proposed: Option<&View>) -> Result<View, AuthorityError> {
        const LAG_S: u64 = SETTLED_LAG_S_MAX / 2;
        let ([floor, wanted], proposes) = ([last, proposed].map(|view| view.map_or(0, |view| view.settled.number)), proposed.is_none());
        let settled = || {
            self.promptly((wanted, LAG_S), |panel| {
                let claims = panel.claims(settled_tag(grant), proposes)?;
                let (lowest, reached) = (claims.lowest.max(floor), panel.block(claims.reached.max(floor))?);
                let slowest = (proposes && lowest < reached.number).then(|| panel.block(lowest).ok()).flatten();
                Ok((slowest.filter(|block| reached.time.saturating_sub(block.time) < LAG_S).unwrap_or(reached), claims))
            })
        };
        let head = || self.head_from(last.map_or(0, |last| last.head.number));
        let (((), settled), head) = both(|| both(|| self.require_kept(last), settled), head)?;
        Ok(view_of(head, settled))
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
            let (own, _) = both(|| self.newest(grant, last, Some(view)), || both(|| shows(&view.head), || shows(&view.settled)))?;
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
