//! Tests of the chain's settings and views.

use dstack_protocol::chain::{Block, ChainSettings, Grant, SignedView, View};

use super::*;

const HONEST: &[(u16, u16)] = &[(1, 1), (3, 3)];

fn settings() -> Vec<u8> {
    let hosts = vec!["a.example".to_owned(), "b.example".to_owned()];
    ChainSettings { chain_id: 1, kms_contract: [1; 20], age_s: 30, renew_s: 5, grant: Grant::Head, quorum: 2, hosts }.encode()
}

fn with_a_chain() -> World {
    let mut w = World::formed(Rate::DEFAULT);
    assert_eq!(w.govern(ActionKind::SetChain, Object::Chain, 0, settings(), 0), None);
    w
}

/// A view of these block numbers on one of several forks, signed as `(index, key)`. Block 100 has the log's time.
fn view(w: &World, head: u64, settled: u64, fork: u8, signers: &[(u16, u16)]) -> Command {
    let block = |number| Block { number, time: w.state().log_time.0 / 1000 + number - 100, hash: [fork; 32], state_root: [0; 32] };
    let view = View { head: block(head), settled: block(settled) };
    let bytes = view.signed_bytes(&w.cluster_id, &w.state().chain().unwrap().1);
    let signatures = signers.iter().map(|(index, key)| (NodeIndex(*index), node_key(*key).sign(&bytes).to_bytes())).collect();
    Command::View(SignedView { view, signatures })
}

#[test]
fn one_node_can_neither_make_a_view_nor_bring_back_an_old_one() {
    let mut w = with_a_chain();
    for alone in [&[(1, 1)][..], &[(1, 1), (2, 1)], &[(1, 1), (9, 1)], &[(1, 1), (1, 1)], &[]] {
        assert!(w.code(&view(&w, 100, 90, 1, alone)).is_some() && w.state().chain_view.is_none(), "{alone:?}");
    }
    let (first, second) = (view(&w, 100, 90, 1, HONEST), view(&w, 101, 90, 1, HONEST));
    assert_eq!([w.code(&first), w.code(&second)], [None, None]);
    for refused in [first, second, view(&w, 251, 90, 1, HONEST), view(&w, 102, 103, 1, HONEST)] {
        assert_eq!(w.code(&refused), Some(RefusalCode::OutOfOrder));
    }
    assert_eq!(State::from_bytes(&w.state().to_bytes()).unwrap().chain_view.unwrap().head.number, 101);
}

#[test]
fn only_the_operators_follow_a_chain_whose_settled_block_was_replaced() {
    let mut w = with_a_chain();
    let before = view(&w, 100, 90, 1, HONEST);
    assert_eq!(w.code(&before), None);
    for (settled, fork) in [(90, 2), (89, 1)] {
        assert_eq!(w.code(&view(&w, 101, settled, fork, HONEST)), Some(RefusalCode::ChainRewritten));
    }
    assert_eq!(w.govern(ActionKind::SetChain, Object::Chain, 1, settings(), 0), None);
    assert_eq!(w.code(&before), Some(RefusalCode::BadMessageSignature), "equal settings do not revive a view");
    let after = view(&w, 101, 90, 2, HONEST);
    assert_eq!(w.code(&after), None);
    assert_eq!(w.govern(ActionKind::SetChain, Object::Chain, 2, vec![1], 0), Some(RefusalCode::BadActionBody));
    assert_eq!(w.govern(ActionKind::SetChain, Object::Chain, 2, Vec::new(), 0), None);
    assert_eq!((w.code(&after), w.state().chain_view), (Some(RefusalCode::ChainUnset), None));
}
