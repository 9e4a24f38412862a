//! Tests of releases and signatures while the holders switch to a new epoch.

use std::sync::Arc;

use dstack_actors::ceremony::ShareFiles as _;
use dstack_actors::combine::{Combine, Wanted};
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_protocol::rpc::{PATH_PEER_GO, PATH_PEER_SIGN_COMMIT, PATH_PEER_SIGN_PAIR, PATH_PEER_SIGN_RUN};
use dstack_protocol::sign::{Basis, SignObject};
use dstack_protocol::{Epoch, Generation, NodeIndex, RootTag, Wire as _};
use dstack_test_cluster::client::{AppKey, Client, combine};
use dstack_test_cluster::cluster::{APP, Cluster, copy};
use dstack_test_cluster::holders::Node;
use dstack_test_cluster::members::{Member, Net};
use dstack_test_cluster::peers::{InProcess, PeerBehaviour};
use dstack_test_cluster::{run, until};
use dstack_threshold::prf::PrfShare;
use dstack_threshold::share_file::ShareName;

const DAY_MS: u64 = 86_400_000;

/// Moves all members from epoch 1 to epoch 2.
async fn refresh(cluster: &Cluster, members: &[Member]) {
    assert_eq!(cluster.govern(ActionKind::Refresh, Object::Shares, 1u64.to_be_bytes().to_vec()), None);
    for member in members {
        for root in cluster.root_tags {
            until("the new shares", || member.shares.in_use_of(*root).filter(|share| share.epoch == Epoch(2))).await;
        }
    }
}

/// Copies of the members' shares of the active epoch.
fn shares(cluster: &Cluster, members: &[Member]) -> Vec<PrfShare> {
    let row = cluster.log.read(|state| state.roots[&(Generation(0), RootTag::Prf)].clone());
    let of = |(index, member): (NodeIndex, &Member)| {
        let secret = member.files.load(&ShareName::share(cluster.id, RootTag::Prf, Generation(0), row.epoch, index)).unwrap();
        PrfShare::new(index, Generation(0), row.epoch, secret, &row.vks[&index].0).unwrap()
    };
    (1..).map(NodeIndex).zip(members).map(of).collect()
}

#[test]
fn releases_give_the_same_keys_whichever_holders_have_switched() {
    run(async {
        let cluster = Cluster::new(3, 0).without_identity();
        assert_eq!(cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), Cluster::legacy_policy().encode()), None);
        let members = Member::formed(&cluster, &Net::new()).await;
        let old = shares(&cluster, &members);
        refresh(&cluster, &members).await;
        let epochs = [old, shares(&cluster, &members)];
        members.into_iter().for_each(|member| drop(member.kill()));

        let nodes: Vec<Node> = (1..).zip(&epochs[0]).map(|(seat, share)| Node::start(&cluster, seat, copy(share))).collect();
        // The first nodes get their shares of these epochs, and the others do not answer. A false accusation thus fails the release.
        let holders = |of: &[usize]| {
            of.iter().enumerate().for_each(|(place, epoch)| nodes[place].shares.install(copy(&epochs[epoch - 1][place])));
            InProcess::new(nodes[1..of.len()].iter().map(|node| (node.seat.0, PeerBehaviour::Honest(Arc::clone(&node.holder)))))
        };
        let (guest, client) = (Client::legacy(&cluster, "guest"), Client::new(&cluster, "client"));
        let key_requests = || vec![KeyRequest::new(KeyClass::K256, vec![]).unwrap()];
        let legacy = async |combine: Combine| {
            let wanted = Wanted::Legacy {
                evidence: guest.evidence.clone(),
                spki: guest.spki.clone(),
                signature: Arc::new(guest.handshake()),
                ticket: None,
            };
            combine.keys(wanted, Generation(0), APP, key_requests()).await.unwrap().keys[0].public.clone().unwrap()
        };
        let cached = nodes[0].combine(&cluster, holders(&[2, 2]));
        let in_every_mode = async |peers: Arc<InProcess>| {
            let (request, recipient) = client.request(&cluster, key_requests());
            let (coordinator, mut cached) = (nodes[0].coordinator(peers.clone(), 8), cached.clone());
            cached.coordinator = coordinator.clone();
            let (answer, proven, unproven) =
                tokio::join!(coordinator.release(client.ask(&request), &[]), legacy(nodes[0].combine(&cluster, peers)), legacy(cached));
            (combine(&cluster, &request, &recipient, &answer.unwrap()).unwrap(), proven, unproven)
        };

        let keys = in_every_mode(holders(&[2, 2])).await;
        for of in [&[1, 1][..], &[1, 2, 2], &[2, 1, 1], &[2, 1, 2]] {
            assert_eq!(in_every_mode(holders(of)).await, keys, "{of:?}");
        }
        // No epoch has enough holders until node 2 switches too.
        let peers = holders(&[2, 1]);
        let switch = async {
            until("node 2 to be asked again", || (peers.reached(PATH_PEER_GO).len() > 12).then_some(())).await;
            holders(&[2, 2]);
        };
        assert_eq!(tokio::join!(in_every_mode(peers.clone()), switch).0, keys);
    });
}

#[test]
fn signatures_pairs_and_expulsions_outlive_an_epoch_and_pairs_not_a_week() {
    run(async {
        let (cluster, net) = (Cluster::new(3, 0), Net::new());
        assert_eq!(cluster.set_policy(APP), None);
        let members = Member::formed(&cluster, &net).await;
        let (first, claim) = (&members[0], Client::new(&cluster, "guest").claim(&cluster, &AppKey::generate()));
        let due = || first.shares.expire_pairs(RootTag::Id, cluster.log_time());
        assert!(first.shares.expel(RootTag::Id, NodeIndex(3)) && due().is_empty());

        // Both signatures begin in epoch 1, but reach another signer only in epoch 2.
        net.on_request(|_| false);
        let switch = async {
            until("both runs", || net.sent(PATH_PEER_SIGN_COMMIT).pop().and(net.sent(PATH_PEER_SIGN_RUN).pop())).await;
            refresh(&cluster, &members).await;
            net.clear_hooks();
        };
        let encoded = claim.encode();
        let ecdsa = first.signing.sign_on(claim.object(), Basis::Claim { claim_hash: claim.hash() }, &encoded);
        let (ecdsa, frost, ()) = tokio::join!(ecdsa, first.signing.sign(SignObject::RootCa { generation: Generation(0) }), switch);
        assert_eq!((ecdsa.err(), frost.err()), (None, None));
        assert!(net.sent(PATH_PEER_SIGN_PAIR).is_empty());
        assert_eq!(first.shares.expelled(RootTag::Id), [NodeIndex(3)]);

        // A peer that refuses the renewal keeps its pair for one more day.
        net.cut(2);
        let week = cluster.log_time().plus_ms(7 * DAY_MS);
        assert_eq!(cluster.govern(ActionKind::Resume, Object::Settings, week.0.to_be_bytes().to_vec()), None);
        for day in 1..=7 {
            assert_eq!(cluster.beacon(cluster.log_time().plus_ms(DAY_MS)), None);
            assert_eq!((due().len(), first.shares.pairs_count(RootTag::Id)), (usize::from(day >= 6), usize::from(day < 7)), "day {day}");
        }
        net.heal(2);
        until("a new pair", || due().is_empty().then_some(())).await;
        assert!(first.signing.can_sign(RootTag::Id));
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}
