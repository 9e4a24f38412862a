//! Bounded counts and recent refusals of [`super::Activity`].
//!
//! Apps, machines and strangers have separate room, and each app or machine a fixed part of it, so a flood displaces only its own entries.

use std::collections::{BTreeMap, VecDeque};

use dstack_protocol::{AppId, Refusal, RefusalCode, UnixMillis};
use serde_json::{Value, json};

const BUCKET_MS: u64 = 60_000;
const BUCKETS: u64 = 60;
/// Rows with an app id in one bucket: of all apps, and the refusals of one. Further requests are counted without their app id.
const APP_ROWS_MAX: usize = 256;
const REFUSED_ROWS_OF_APP_MAX: usize = 4;
/// Apps whose refusals are kept, and as many machines.
const CALLERS_MAX: usize = 64;
/// Refusals kept of one app or machine.
const REFUSALS_OF_CALLER_MAX: usize = 4;
/// Refusals kept of strangers. There are fewer kinds than this.
const REFUSALS_OF_STRANGERS_MAX: usize = 128;

/// The sender of a request, as far as it is proved.
#[derive(Debug, Clone, Copy)]
pub(super) enum Caller {
    /// A guest that runs what the app's policy lists.
    App(AppId),
    /// A TEE that runs something else, and the app id that it was booted under.
    Machine { device_id: [u8; 32], claims: Option<AppId> },
    /// A caller without verified evidence.
    Stranger,
}

/// Counts by app and refusal code. No code stands for a release.
type Rows = BTreeMap<(Option<AppId>, Option<RefusalCode>), u64>;

#[derive(Debug, Clone, Default)]
pub(super) struct Tables {
    /// By the start of their minute.
    buckets: BTreeMap<u64, Rows>,
    of_apps: BTreeMap<AppId, Recent>,
    of_machines: BTreeMap<[u8; 32], Recent>,
    of_strangers: Recent,
}

impl Tables {
    pub(super) fn note(&mut self, now: UnixMillis, caller: Caller, refusal: Option<Refusal>) {
        let app_id = if let Caller::App(app_id) = caller { Some(app_id) } else { None };
        self.count(now, app_id, refusal.as_ref().map(|refusal| refusal.code));
        let Some(refusal) = refusal else { return };
        let (recent, count_max, claims) = match caller {
            Caller::App(app_id) => (recent_of(&mut self.of_apps, app_id), REFUSALS_OF_CALLER_MAX, None),
            Caller::Machine { device_id, claims } => (recent_of(&mut self.of_machines, device_id), REFUSALS_OF_CALLER_MAX, claims),
            Caller::Stranger => (&mut self.of_strangers, REFUSALS_OF_STRANGERS_MAX, None),
        };
        recent.keep(Refused { at: now, app_id, claims, refusal }, count_max);
    }

    fn count(&mut self, now: UnixMillis, app_id: Option<AppId>, code: Option<RefusalCode>) {
        let start = now.0 - now.0 % BUCKET_MS;
        if !self.buckets.contains_key(&start) {
            self.buckets.retain(|start, _| is_shown(*start, now));
        }
        let rows = self.buckets.entry(start).or_default();
        let app_id = app_id.filter(|app_id| rows.contains_key(&(Some(*app_id), code)) || has_room(rows, *app_id, code));
        let count = rows.entry((app_id, code)).or_default();
        *count = count.saturating_add(1);
    }

    /// Buckets from old to new, without empty ones; refusals from new to old.
    pub(super) fn json(&self, now: UnixMillis) -> Value {
        let hex = |app_id: Option<AppId>| app_id.map(|app_id| app_id.to_string());
        let buckets = self.buckets.iter().filter(|(start, _)| is_shown(**start, now)).map(|(start, rows)| {
            let rows = rows.iter().map(
                |((app_id, code), count)| json!({ "app_id": hex(*app_id), "outcome": code.map_or("ok", RefusalCode::text), "count": count }),
            );
            json!({ "start_ms": start, "rows": rows.collect::<Vec<_>>() })
        });
        let recent = self.of_apps.values().chain(self.of_machines.values()).chain([&self.of_strangers]);
        let mut refusals: Vec<&Refused> = recent.flat_map(|recent| &recent.0).filter(|refused| is_shown(refused.at.0, now)).collect();
        refusals.sort_by_key(|refused| std::cmp::Reverse(refused.at));
        let refusals = refusals.into_iter().map(|Refused { at, app_id, claims, refusal }| {
            json!({
                "at_ms": at.0,
                "app_id": hex(*app_id),
                "claimed_app_id": hex(*claims),
                "code": refusal.code.text(),
                "expected": refusal.expected,
                "got": refusal.got,
            })
        });
        json!({
            "now_ms": now.0,
            "bucket_ms": BUCKET_MS,
            "buckets": buckets.collect::<Vec<_>>(),
            "recent_refusals": refusals.collect::<Vec<_>>(),
        })
    }
}

/// Whether `at_ms` is in the last hour. A time ahead is left from a clock that was set back.
fn is_shown(at_ms: u64, now: UnixMillis) -> bool {
    now.0.checked_sub(at_ms).is_some_and(|age_ms| age_ms < BUCKETS * BUCKET_MS)
}

fn has_room(rows: &Rows, app_id: AppId, code: Option<RefusalCode>) -> bool {
    let without_app = rows.keys().take_while(|(app_id, _)| app_id.is_none()).count();
    let own = rows.range((Some(app_id), None)..).map(|(key, _)| key).take_while(|(of, _)| *of == Some(app_id));
    rows.len() - without_app < APP_ROWS_MAX && (code.is_none() || own.filter(|(_, code)| code.is_some()).count() < REFUSED_ROWS_OF_APP_MAX)
}

/// The refusals of one caller. A new caller replaces the one that was refused longest ago.
fn recent_of<K: Ord + Copy>(callers: &mut BTreeMap<K, Recent>, caller: K) -> &mut Recent {
    if callers.len() >= CALLERS_MAX
        && !callers.contains_key(&caller)
        && let Some(oldest) = callers.iter().min_by_key(|(_, recent)| recent.0.back().map(|refused| refused.at)).map(|(key, _)| *key)
    {
        callers.remove(&oldest);
    }
    callers.entry(caller).or_default()
}

/// The newest refusal of each kind, oldest first.
#[derive(Debug, Clone, Default)]
struct Recent(VecDeque<Refused>);

impl Recent {
    fn keep(&mut self, refused: Refused, count_max: usize) {
        self.0.retain(|kept| kept.kind() != refused.kind());
        if self.0.len() >= count_max {
            self.0.pop_front();
        }
        self.0.push_back(refused);
    }
}

#[derive(Debug, Clone)]
struct Refused {
    at: UnixMillis,
    app_id: Option<AppId>,
    claims: Option<AppId>,
    refusal: Refusal,
}

impl Refused {
    /// The code, the claimed app, and for invalid evidence the class.
    fn kind(&self) -> (RefusalCode, Option<AppId>, Option<&str>) {
        let Refusal { code, got, .. } = &self.refusal;
        (*code, self.claims, (*code == RefusalCode::EvidenceInvalid).then_some(got.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use dstack_protocol::limits::FRAME_BYTES_MAX;

    use super::*;

    const AT: UnixMillis = UnixMillis(1_800_000_000_000);

    fn app(number: u16) -> AppId {
        let mut id = [0; 20];
        id[..2].copy_from_slice(&number.to_be_bytes());
        AppId(id)
    }

    fn refused(code: RefusalCode) -> Option<Refusal> {
        Some(Refusal::new(code, "\"".repeat(600), "\"".repeat(600)))
    }

    #[test]
    fn floods_displace_nothing_of_others() {
        let mut tables = Tables::default();
        tables.note(AT, Caller::App(app(1)), refused(RefusalCode::TcbNotAllowed));
        tables.note(AT, Caller::Machine { device_id: [1; 32], claims: Some(app(1)) }, refused(RefusalCode::ComposeNotAllowed));
        for (number, code) in (0..5000).zip(RefusalCode::ALL.iter().cycle()) {
            for caller in [Caller::Stranger, Caller::App(app(2)), Caller::Machine { device_id: [2; 32], claims: Some(app(number)) }] {
                tables.note(AT.plus_ms(1), caller, refused(*code));
            }
        }
        tables.note(AT.plus_ms(2), Caller::App(app(3)), None);
        let shown = tables.json(AT.plus_ms(2));
        let rows = shown["buckets"][0]["rows"].as_array().unwrap();
        let of = |number| rows.iter().filter(|row| row["app_id"] == app(number).to_string()).count();
        assert_eq!((of(1), of(2), of(3)), (1, REFUSED_ROWS_OF_APP_MAX, 1));
        assert_eq!(rows.iter().map(|row| row["count"].as_u64().unwrap()).sum::<u64>(), 15_003, "every request is counted");
        let recent = shown["recent_refusals"].as_array().unwrap();
        for (member, code) in [("app_id", "TCB_NOT_ALLOWED"), ("claimed_app_id", "COMPOSE_NOT_ALLOWED")] {
            assert!(recent.iter().any(|refusal| refusal[member] == app(1).to_string() && refusal["code"] == code), "{member}");
        }
    }

    #[test]
    fn the_fullest_document_fits_a_frame_and_is_empty_an_hour_later() {
        let (mut tables, mut now) = (Tables::default(), AT);
        for _minute in 0..=BUCKETS {
            now = now.plus_ms(BUCKET_MS);
            for (number, code) in (0..400_u16).zip(RefusalCode::ALL.iter().cycle()) {
                let machine = Caller::Machine { device_id: [u8::try_from(number / 4).unwrap(); 32], claims: Some(app(number)) };
                for caller in [Caller::Stranger, Caller::App(app(number / 4)), machine] {
                    tables.note(now, caller, refused(*code));
                }
            }
        }
        assert_eq!(tables.buckets.len(), usize::try_from(BUCKETS).unwrap());
        let size_bytes = tables.json(now).to_string().len();
        assert!((FRAME_BYTES_MAX / 2..FRAME_BYTES_MAX).contains(&size_bytes), "{size_bytes}");
        let later = tables.json(now.plus_ms(BUCKETS * BUCKET_MS));
        assert_eq!((&later["buckets"], &later["recent_refusals"]), (&json!([]), &json!([])));
    }
}
