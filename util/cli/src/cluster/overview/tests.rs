//! Tests of the overview against healthy, failing and lying nodes.

use serde_json::json;

use super::*;

const DAY_S: i64 = 86_400;

fn healthy(seat: u16) -> Value {
    json!({
        "version": "0.2.0", "ready": true, "not_ready": null, "role": "holder", "alarms": [], "clock_skew_ms": 120, "node_policy": "aa",
        "raft": { "leader": 3, "is_leader": seat == 3, "votes": true, "voters": [1, 2, 3] },
        "collateral": { "expires_s": 29 * DAY_S + 5 },
        "disk": { "full_in_s": i64::from(seat) * 200 * DAY_S },
        "resharing": {
            "epoch": 4, "epoch_age_s": 3720, "epochs_kept": 1, "refresh_requested": false, "dealers": [1, 2, 3], "ceremony": null,
            "not_live": [], "convicted": [], "failing": {}, "unerased": {},
        },
        "state": { "formation": "formed", "size": 55012, "apps": 12, "pending_actions": 1, "log_time_ms": 4000 * DAY_S, "backup": { "proved_ms": 1000 * DAY_S } },
    })
}

/// Three nodes, after `change` to the status of each. A status of `null` stands for a node that is down.
pub(in crate::cluster) fn three(change: impl Fn(u16, &mut Value)) -> Overview {
    let row = |seat: u16| {
        let (address, mut status) = (format!("kms-{seat}:7001"), healthy(seat));
        change(seat, &mut status);
        match status {
            Value::Null => NodeRow::silent(Some(seat), &address, &format!("{address} unreachable: connection refused")),
            status => NodeRow::reported(seat, &address, status),
        }
    };
    Overview::of_rows("6d9fac13".repeat(8), 3, 2, 2, (1..=3).map(row).collect())
}

#[test]
fn one_node_cannot_make_an_outage_look_like_service() {
    let verdict = |change: fn(u16, &mut Value)| three(change).verdict;
    assert_eq!(verdict(|_, _| {}), Verdict::Serves);
    assert_eq!(verdict(|seat, status| status["ready"] = json!(seat != 1)), Verdict::Degraded);
    assert_eq!(verdict(|seat, status| status["ready"] = json!(seat == 1)), Verdict::Down);
    assert_eq!(verdict(|_, status| status["ready"] = json!("true")), Verdict::Down);
    assert_eq!(verdict(|_, status| *status = Value::Null), Verdict::Down);
}

#[test]
fn shares_are_lost_only_if_too_few_can_be_left() {
    // A node has its share, has restarted without it, is new, is in a key generation, or is silent.
    let verdict = |nodes: &str| {
        let overview = three(|seat, status| {
            status["ready"] = json!(false);
            match nodes.as_bytes()[usize::from(seat) - 1] {
                b's' => {}
                b'r' => (status["state"], status["share_gone"]) = (json!({ "formation": "awaiting-genesis" }), json!(true)),
                b'n' => status["state"] = json!({ "formation": "awaiting-genesis" }),
                b'k' => status["state"] = json!({ "formation": "awaiting-root" }),
                _ => *status = Value::Null,
            }
        });
        overview.verdict
    };
    assert_eq!(["rrr", "srr", "rr-", "snn"].map(verdict), [Verdict::SharesLost; 4]);
    assert_eq!(["sr-", "r--", "ssr", "sn-"].map(verdict), [Verdict::Down; 4]);
    assert_eq!(["nnn", "n--", "kkn", "krr"].map(verdict), [Verdict::Forming; 4]);
}

#[test]
fn a_seat_that_has_left_the_roster_may_still_have_its_share() {
    let overview = three(|seat, status| {
        (status["ready"], status["share_gone"]) = (json!(false), json!(seat != 1));
        if seat == 1 {
            let seats = json!([{ "seat": 7, "standing": "leaving" }]);
            status["state"]["roster"] = json!({ "version": 2, "highest": 7, "settled": false, "seats": seats });
        }
    });
    assert_eq!(overview.verdict, Verdict::Down);
    assert!(overview.findings.iter().any(|finding| finding.contains("seat 7 is leaving")), "{:?}", overview.findings);
}

#[test]
fn a_node_whose_position_is_confirmed_is_a_learner_until_it_has_a_vote() {
    let overview = three(|_, status| status["raft"]["voters"] = json!([2, 3]));
    assert_eq!(overview.nodes.iter().map(|node| node.role).collect::<Vec<_>>(), ["learner", "follower", "leader"]);
}

#[test]
fn one_node_moves_no_figure_of_the_cluster() {
    for lie in [i64::MIN, 0, i64::MAX] {
        let overview = three(|seat, status| {
            if seat == 2 {
                status["raft"]["leader"] = json!(2);
                status["clock_skew_ms"] = json!(lie);
                status["collateral"]["expires_s"] = json!(lie);
                status["state"] =
                    json!({ "size": lie, "apps": lie, "pending_actions": lie, "log_time_ms": lie, "backup": { "proved_ms": 1 } });
            }
        });
        assert_eq!(overview.summary, three(|_, _| {}).summary);
        assert_eq!(overview.nodes[0].behind, Some(0));
    }
    let of_two = three(|seat, status| match seat {
        1 => status["collateral"]["expires_s"] = json!(3600),
        2 => {}
        _ => *status = Value::Null,
    });
    assert_eq!(of_two.collateral_expires_s, Some(3600), "where one of two lies, the worse figure is shown");
    let unproved = three(|seat, status| status["state"]["backup"]["proved_ms"] = json!((seat == 1).then_some(1)));
    assert!(unproved.summary.contains("no backup"), "{}", unproved.summary);
}

#[test]
fn text_of_a_node_stays_in_its_cell() {
    let attack = format!("\u{1b}[2J\n{}", "x".repeat(10_000));
    let overview = three(|_, status| ["version", "region", "not_ready"].iter().for_each(|name| status[*name] = json!(attack)));
    let row = &overview.nodes[0];
    for text in [row.version.as_ref().unwrap(), row.region.as_ref().unwrap(), &row.note] {
        assert!(!text.contains(char::is_control) && text.len() <= NOTE_CHARS_MAX, "{text}");
    }
}

#[test]
fn nodes_with_different_tcb_rules_are_named() {
    assert_eq!(three(|_, _| {}).findings, [""; 0]);
    let findings = three(|seat, status| status["node_policy"] = json!(if seat == 2 { "bb" } else { "aa" })).findings;
    assert!(findings[0].contains("(aa… at seats 1, 3; bb… at seat 2)"), "{findings:?}");
}

#[test]
fn a_spare_is_not_counted_as_a_member_that_is_down() {
    let overview = |reporters: u16| {
        three(|seat, status| {
            let seats = [json!({ "seat": 3, "standing": if seat > 3 - reporters { "spare" } else { "member" } })];
            status["state"]["roster"] = json!({ "version": 1, "highest": 3, "settled": true, "seats": seats });
            (status["ready"], status["not_ready"]) = (json!(seat != 3), json!((seat == 3).then_some("no share")));
        })
    };
    let shown = |overview: Overview| (overview.members, overview.nodes[2].note.clone());
    assert_eq!(shown(overview(2)), (2, "spare".to_owned()));
    assert_eq!(shown(overview(1)), (3, "no share".to_owned()), "a node cannot excuse itself");
}

#[test]
fn a_revoked_seat_is_not_shown_as_merely_down() {
    let note = |reporters: u16| {
        let overview = three(|seat, status| match seat {
            3 => *status = Value::Null,
            _ => status["state"]["seats"] = json!([{ "seat": 3, "in_force": seat > reporters }]),
        });
        overview.nodes[2].note.clone()
    };
    assert_eq!([note(2), note(1)], ["REVOKED by the operators", "unreachable: connection refused"]);
}
