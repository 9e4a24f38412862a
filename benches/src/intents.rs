//! Intent batches for the benchmark of the ledger.

use dstack_protocol::release::{Intent, KeyClass};
use dstack_protocol::{NodeIndex, Wire as _};
use dstack_test_cluster::cluster::Cluster;
use dstack_test_keys::messages;

/// The encoded command by which node 1 records `count` intents for `keys` keys each.
#[must_use]
pub fn batch(cluster: &Cluster, count: u8, keys: u8) -> Vec<u8> {
    let key_requests: Vec<_> = (0..keys).map(|key| (KeyClass::K256, [key; 32])).collect();
    let intent = |nonce| Intent { key_requests: key_requests.clone(), ..messages::intent(nonce, cluster.latest_beacon().0) };
    cluster.author(1).command(NodeIndex(1), (0..count).map(|nonce| (intent(nonce), None)).collect()).encode()
}

#[cfg(test)]
mod tests {
    use dstack_protocol::command::CommandAnswer;

    use super::*;

    #[test]
    fn every_intent_of_a_batch_is_recorded() {
        let (cluster, _) = Cluster::with_root(3);
        let applied = cluster.log.machine().apply(&batch(&cluster, 128, 4));
        let answer = CommandAnswer::decode(&applied.response).unwrap();
        assert_eq!((answer.outcomes.len(), applied.leaves.len()), (128, 128));
        assert!(answer.outcomes.iter().all(|outcome| outcome.code == 0));
    }
}
