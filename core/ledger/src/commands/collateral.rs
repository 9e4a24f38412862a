//! Pinning of a new collateral bundle.
//!
//! Vendor signatures make a bundle authentic, and these rules prevent a rollback to an older one. Every node checks them at log time and
//! must reach the same result, so a change to them, or to the collateral checks of `attest`, needs a new version of the command.
//!
//! Never: fetches collateral, verifies evidence.
//! Source: ADR 0010.

use dstack_attest::{CollateralBundle, TrustRoots};
use dstack_protocol::collateral::Pin;
use dstack_protocol::limits::{COLLATERALS_KEPT_MAX, TCB_DATES_MAX};
use dstack_protocol::state::{Blob, State};
use dstack_protocol::upgrade::Format;
use dstack_protocol::{Refusal, RefusalCode, UnixMillis};

/// The panic hook recognizes guarded threads by the prefix of this name (`dstack_runtime::guard`).
const GUARDED: &str = "guarded-pin";
const STACK_BYTES: usize = 8 * 1024 * 1024;

/// A copy of the state that a pin is checked against.
#[derive(Debug, Clone)]
pub struct PinContext {
    log_time: UnixMillis,
    format: Format,
    collateral_id: [u8; 32],
    kept_count: usize,
    bundle: Vec<u8>,
}

impl PinContext {
    #[must_use]
    pub fn of(state: &State) -> Self {
        Self {
            log_time: state.log_time,
            format: state.format,
            collateral_id: state.collateral_id,
            kept_count: state.collaterals.len(),
            bundle: state.collaterals.get(&state.collateral_id).map(|blob| blob.0.clone()).unwrap_or_default(),
        }
    }

    /// Replaces log time by `now`. A node whose log has stalled checks collateral for its own use by its own clock.
    #[must_use]
    pub fn at(mut self, now: UnixMillis) -> Self {
        self.log_time = now;
        self
    }

    /// Whether a bundle may have launch endorsements. Builds of earlier formats cannot parse one that does.
    #[must_use]
    pub fn takes_endorsements(&self) -> bool {
        self.format >= Format::COMPACT_INTENTS
    }

    /// Leaves out the bundles that only open intents name, as a recovery does.
    pub(crate) fn without_intents(self) -> Self {
        Self { kept_count: 1, ..self }
    }

    /// The pin of `bundle` that drops every platform which it lacks. [`check_pin`] allows that only for expired ones.
    #[must_use]
    pub fn pin_of(&self, bundle: &[u8]) -> Pin {
        let next = CollateralBundle::parse(bundle).unwrap_or_else(|_| CollateralBundle::empty());
        let dropped = self.in_force().fmspcs().filter(|fmspc| !next.tdx_platforms().contains_key(*fmspc)).copied().collect();
        Pin { dropped, bundle: bundle.to_vec() }
    }

    /// The bundle in force. It was verified when it was pinned, or when the genesis document was made.
    #[must_use]
    pub fn in_force(&self) -> CollateralBundle {
        CollateralBundle::parse(&self.bundle).unwrap_or_else(|_| CollateralBundle::empty())
    }
}

/// Checks a pin as `apply` does, but explains a refusal.
///
/// # Errors
/// The first rule broken, cheap ones first.
pub fn check_pin(state: &PinContext, roots: &TrustRoots, pin: &Pin) -> Result<CollateralBundle, Refusal> {
    let refuse = |code, expected: &str, got: String| Err(Refusal::new(code, expected, got));
    if state.log_time.0 == 0 {
        return refuse(RefusalCode::OutOfOrder, "a beacon before a pin", "log time 0".to_owned());
    }
    let id = pin.collateral_id();
    if id == state.collateral_id {
        return refuse(RefusalCode::CollateralUnchanged, "another bundle than the one in force", hex(&id));
    }
    if state.kept_count >= COLLATERALS_KEPT_MAX {
        let got = format!("{} bundles", state.kept_count);
        return refuse(RefusalCode::CollateralTooMany, "open intents that name fewer bundles", got)
            .map_err(|refusal: Refusal| refusal.retry_after(30_000));
    }
    let invalid =
        |error: dstack_attest::AttestError| Refusal::new(RefusalCode::CollateralInvalid, "verified collateral", error.to_string());
    let bundle = CollateralBundle::parse(&pin.bundle).map_err(invalid)?;
    if !bundle.is_canonical() {
        return refuse(RefusalCode::CollateralInvalid, "the one text of the bundle's parts", "another text of them".to_owned());
    }
    if !bundle.x509().endorsements.is_empty() && !state.takes_endorsements() {
        return refuse(RefusalCode::CollateralInvalid, "no launch endorsement until all nodes are upgraded", "one or more".to_owned());
    }
    not_older(state, &bundle, pin)?;
    bundle.check(state.log_time, roots).map_err(invalid)?;
    match bundle.x509().check(state.log_time, roots).first() {
        None => Ok(bundle),
        Some(finding) => {
            let expected = "a pool whose certificates end at known roots and whose lists their issuers signed, all in their time";
            refuse(RefusalCode::CollateralInvalid, expected, finding.to_string())
        }
    }
}

/// Replaces the bundle in force. The old one stays while open intents name it (`beacon::settle`).
pub(crate) fn apply(state: &mut State, roots: &TrustRoots, pin: &Pin) -> Result<(), RefusalCode> {
    let context = PinContext::of(state);
    let dates = guarded(|| {
        let bundle = check_pin(&context, roots, pin).map_err(|refusal| refusal.code)?;
        Ok((context.in_force().tcb_dates(), bundle.tcb_dates()))
    });
    let (before, after) = dates?;
    let known = &mut state.tcb_known;
    // The dates of the genesis bundle count as known before the first pin.
    let early = if known.is_empty() { UnixMillis(0) } else { state.log_time };
    before.into_iter().for_each(|date| _ = known.entry(date).or_insert(early));
    after.into_iter().for_each(|date| _ = known.entry(date).or_insert(state.log_time));
    while known.len() > TCB_DATES_MAX {
        known.pop_first();
    }
    let id = pin.collateral_id();
    state.collaterals.insert(id, Blob(pin.bundle.clone()));
    state.collateral_id = id;
    Ok(())
}

/// Runs `verify` on a guarded thread with a fixed stack size. A panic of a parser then refuses the pin on every node alike, and does not
/// stop the log.
fn guarded<T: Send>(verify: impl FnOnce() -> Result<T, RefusalCode> + Send) -> Result<T, RefusalCode> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name(GUARDED.to_owned()).stack_size(STACK_BYTES).spawn_scoped(scope, verify);
        // A refusal here would diverge from the other nodes. The process ends instead, and applies the entry again at its next start.
        let thread = thread.expect("the system gives a thread to judge a pin");
        thread.join().unwrap_or(Err(RefusalCode::InternalParser))
    })
}

/// Checks that no part is older than the one in force, that no platform is lost, and that something is newer.
fn not_older(state: &PinContext, bundle: &CollateralBundle, pin: &Pin) -> Result<(), Refusal> {
    let current = state.in_force();
    let (before, after) = (current.facts(), bundle.facts());
    let mut newer = bundle.x509() != current.x509();
    for fmspc in bundle.fmspcs() {
        match (before.get(fmspc), after.get(fmspc)) {
            (Some(old), Some(new)) => {
                if let Some(part) = new.older_part(old) {
                    let expected = format!("platform {}: nothing older than in force ({old:?})", hex(fmspc));
                    return Err(Refusal::new(RefusalCode::CollateralOlder, expected, format!("older {part} ({new:?})")));
                }
                newer |= new != old;
            }
            (None, Some(_)) => newer = true,
            (_, None) => {
                let got = format!("platform {}: dates that cannot be read", hex(fmspc));
                return Err(Refusal::new(RefusalCode::CollateralInvalid, "verified collateral", got));
            }
        }
    }
    let missing: Vec<[u8; 6]> = current.fmspcs().filter(|fmspc| !bundle.tdx_platforms().contains_key(*fmspc)).copied().collect();
    if missing != pin.dropped {
        let names = |list: &[[u8; 6]]| list.iter().map(|fmspc| hex(fmspc)).collect::<Vec<_>>().join(" ");
        let expected = format!("dropped: {}", names(&missing));
        return Err(Refusal::new(RefusalCode::CollateralDrops, expected, format!("dropped: {}", names(&pin.dropped))));
    }
    for fmspc in &missing {
        if before.get(fmspc).is_some_and(|facts| facts.next_update >= state.log_time) {
            let got = format!("platform {} is dropped while its collateral holds", hex(fmspc));
            return Err(Refusal::new(RefusalCode::CollateralDrops, "every platform whose collateral holds", got));
        }
    }
    if let Some(part) = current.x509().unexpired_missing_from(bundle.x509(), state.log_time) {
        let got = format!("a {part} is left out while it holds");
        return Err(Refusal::new(RefusalCode::CollateralDrops, "every certificate and list that holds", got));
    }
    if !newer && missing.is_empty() {
        return Err(Refusal::new(RefusalCode::CollateralUnchanged, "a newer part or another platform", "the same parts"));
    }
    Ok(())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests;
