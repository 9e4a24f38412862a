//! Values of the chain's settings and views.

use dstack_protocol::NodeIndex;
use dstack_protocol::chain::{Block, ChainSettings, Grant, SignedView, View};

use super::{Make, Source};

impl Make for ChainSettings {
    fn make(s: &mut Source<'_>) -> Self {
        Self {
            chain_id: u64::make(s).max(1),
            kms_contract: [u8::make(s).max(1); 20],
            age_s: s.pick(&[61, 300]),
            renew_s: s.pick(&[1, 60]),
            grant: s.pick(&[Grant::Head, Grant::Safe, Grant::Finalized]),
            quorum: s.pick(&[1, 2]),
            hosts: vec!["127.0.0.1".to_owned(), "rpc.example".to_owned()],
        }
    }
}

impl Make for View {
    fn make(s: &mut Source<'_>) -> Self {
        let mut block = || Block { number: Make::make(s), time: Make::make(s), hash: Make::make(s), state_root: Make::make(s) };
        Self { head: block(), settled: block() }
    }
}

impl Make for SignedView {
    fn make(s: &mut Source<'_>) -> Self {
        Self { view: Make::make(s), signatures: [1, 3].map(|index| (NodeIndex(index), Make::make(s))).into() }
    }
}
