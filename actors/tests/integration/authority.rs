//! Tests of policies that require the webhook authority.
//!
//! Each node queries its own authority and gives no partial without its approval. The queries are real HTTP requests on threads of
//! their own, so the clock is stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dstack_actors::authority::{Origin, OsImages, OwnAuthority};
use dstack_actors::combine::{Served, Wanted};
use dstack_actors::share_holder::ShareHolderPool;
use dstack_actors::signing::claim;
use dstack_attest::VerifiedIdentity;
use dstack_authority::{Api, Authority, BootInfo, Settings};
use dstack_emulator::guest_image;
use dstack_fixtures::auth_simple::{AuthSimple, Epochs, Lists};
use dstack_protocol::adopt::AdoptBasis;
use dstack_protocol::authorization::LaunchTicket;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::release::{KeyClass, KeyRequest, Mode, ReleaseRequest};
use dstack_protocol::sign::AppPkClaim;
use dstack_protocol::{Generation, NodeIndex, Platform, Refusal, RefusalCode, Wire as _};
use dstack_test_cluster::client::{AppKey, Client};
use dstack_test_cluster::cluster::{APP, Cluster, copy};
use dstack_test_cluster::holders::Node;
use dstack_test_cluster::peers::{InProcess, PeerBehaviour};
use dstack_test_cluster::stopped_clock::{run, until};
use futures::future::join_all;

const CLIENT: Origin = Origin::Sender(NodeIndex(0));
const LEASE: Duration = Duration::from_secs(10);
/// The OS image of the emulated guests, as their authority knows it.
const IMAGE: [u8; 32] = [0x1a; 32];

struct World {
    cluster: Cluster,
    /// One authority for each node, in the order of the nodes.
    authorities: Vec<AuthSimple>,
    nodes: Vec<Node>,
    guest: Client,
    info: BootInfo,
    ticket: Option<LaunchTicket>,
}

fn client_of(server: &AuthSimple) -> Authority {
    // This timeout runs in real time. No test needs it to expire.
    let (timeout, roots) = (Duration::from_secs(300), Vec::new());
    Authority::new(Settings { url: Some(server.url()), api: Api::Auto, timeout, lease: LEASE, token: None, roots, plain_http: false })
        .unwrap()
}

fn hex(hash: [u8; 32]) -> String {
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn ticket(number: u8) -> Option<LaunchTicket> {
    LaunchTicket::parse(&format!("{number:032}")).unwrap()
}

fn identity(cluster: &Cluster, evidence: &[u8]) -> Arc<VerifiedIdentity> {
    let collateral_id = cluster.log.read(|state| state.collateral_id);
    (cluster.verifier())(evidence, &collateral_id, cluster.log_time()).unwrap()
}

/// Maps the boot registers of the emulated guests to their image.
fn known_images() -> OsImages {
    BTreeMap::from([(guest_image(), IMAGE)])
}

/// A policy that leaves compose hash and OS image to the authority, and allows all keys of legacy mode and `SignCert`.
fn asking() -> AppPolicy {
    let (any_os_image, os_images, compose_hashes) = (true, vec![], vec![]);
    let mut policy = AppPolicy { ask_authority: true, any_os_image, os_images, compose_hashes, ..Cluster::legacy_policy() };
    if !policy.classes.contains(&KeyClass::P256) {
        policy.classes.push(KeyClass::P256);
        policy.classes.sort();
    }
    policy
}

impl World {
    /// Three nodes, each with an authority that allows the guest; its app is not registered.
    fn new() -> Self {
        Self::of(|cluster| Client::legacy(cluster, "guest"), &known_images())
    }

    /// Like `new`, with another guest and with nodes that are configured with `images`.
    fn of(guest: impl FnOnce(&Cluster) -> Client, images: &OsImages) -> Self {
        let cluster = Cluster::new(3, 0);
        let shares = cluster.dkg();
        let guest = guest(&cluster);
        let info = BootInfo::of(&identity(&cluster, &guest.evidence), Some(IMAGE)).unwrap();
        let lists = Lists {
            gateway_app_id: "the-gateway".to_owned(),
            os_images: BTreeSet::from([info.os_image_hash.clone()]),
            apps: BTreeMap::from([(info.app_id.clone(), BTreeSet::from([info.compose_hash.clone()]))]),
            ..Lists::default()
        };
        let authorities: Vec<AuthSimple> = (0..3).map(|_| AuthSimple::start(0, lists.clone()).unwrap()).collect();
        let nodes = (1..).zip(shares.iter().zip(&authorities)).map(|(seat, (share, server))| {
            let pool = ShareHolderPool::start(1, 64, cluster.id);
            pool.install(copy(share));
            Node::asking(&cluster, seat, pool, cluster.verifier(), 64, Some((client_of(server), images.clone())))
        });
        let nodes = nodes.collect();
        Self { cluster, authorities, nodes, guest, info, ticket: None }
    }

    fn registered() -> Self {
        Self::new().with_policy()
    }

    fn with_policy(self) -> Self {
        assert_eq!(self.cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), asking().encode()), None);
        self
    }

    fn delegated() -> Self {
        let w = Self::new();
        assert_eq!(w.cluster.govern(ActionKind::SetDelegation, Object::Delegation, asking().encode()), None);
        w
    }

    fn disk(&self) -> Vec<KeyRequest> {
        vec![KeyRequest::new(KeyClass::Disk, self.guest.instance.clone()).unwrap()]
    }

    async fn served(&self, key_requests: Vec<KeyRequest>) -> Result<Served, Refusal> {
        let peers = self.nodes.iter().map(|node| (node.seat.0, PeerBehaviour::Honest(Arc::clone(&node.holder))));
        let combine = self.nodes[0].combine(&self.cluster, InProcess::new(peers));
        let for_ca = key_requests.iter().any(|key_request| key_request.class == KeyClass::P256);
        let signature = if for_ca { self.guest.certificate_request() } else { self.guest.handshake() };
        let wanted = Wanted::Legacy {
            evidence: self.guest.evidence.clone(),
            spki: self.guest.spki.clone(),
            signature: Arc::new(signature),
            ticket: self.ticket.clone(),
        };
        combine.keys(wanted, Generation(0), APP, key_requests).await
    }

    async fn code(&self) -> Option<RefusalCode> {
        self.served(self.disk()).await.err().map(|refusal| refusal.code)
    }

    fn asked(&self) -> Vec<usize> {
        self.authorities.iter().map(|server| server.asked().len()).collect()
    }

    fn forget_app(&self, seats: &[u16]) {
        seats.iter().for_each(|seat| self.authorities[usize::from(*seat) - 1].change(|lists| lists.apps.clear()));
    }

    /// Gives all authorities the API of dstack 0.6.5, with this cluster's roots and optionally a required ticket.
    fn upgrade(&self, ticket: Option<&LaunchTicket>) {
        let root_hash = Some(hex(self.nodes[0].holder.authority().unwrap().root_hashes()[0]));
        let epochs = Epochs { root_hash, root_epoch: 0, app_epoch: 0, ticket_hash: ticket.map(|ticket| hex(ticket.hash())) };
        self.authorities.iter().for_each(|server| server.change(|lists| lists.epochs = Some(epochs.clone())));
    }

    /// Advances the clocks until every lease has expired.
    fn past_the_lease(&self) {
        let later = self.nodes[0].now.get().plus_ms(u64::try_from(LEASE.as_millis()).unwrap());
        self.nodes.iter().for_each(|node| node.now.set(later));
    }
}

#[test]
fn approval_by_the_coordinators_authority_alone_releases_nothing() {
    run(async {
        let w = World::registered();
        assert_eq!(w.code().await, None);
        let asked = w.asked();
        assert!(asked[0] == 1 && asked[1] + asked[2] >= 1, "two partials, each by a node that asked for itself: {asked:?}");
        let body = &w.authorities[0].asked()[0];
        assert_eq!(body["appId"], w.info.app_id.as_str());
        assert_eq!(body["mrAggregated"], w.info.mr_aggregated.as_str());

        // The coordinator's authority allows everything; the other authorities do not know the app.
        let w = World::registered();
        w.forget_app(&[2, 3]);
        let refusal = w.served(w.disk()).await.unwrap_err();
        assert_eq!((refusal.code, refusal.got.as_str()), (RefusalCode::AuthorityDenied, "app not registered"));
        assert_eq!(w.asked(), [1, 1, 1]);

        // The coordinator's authority denies: nothing is recorded and no peer is contacted.
        let w = World::registered();
        w.forget_app(&[1]);
        let size = w.cluster.log.read(|state| state.size);
        assert_eq!(w.code().await, Some(RefusalCode::AuthorityDenied));
        assert_eq!((w.cluster.log.read(|state| state.size), w.asked()), (size, vec![1, 0, 0]));
    });
}

#[test]
fn a_guest_that_any_other_rule_refuses_is_asked_about_nowhere() {
    run(async {
        let w = World::new();
        let narrow = AppPolicy { platforms: vec![Platform::Nitro], ..asking() };
        assert_eq!(w.cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), narrow.encode()), None);
        assert_eq!(w.code().await, Some(RefusalCode::PlatformNotAllowed));
        assert_eq!(w.asked(), [0, 0, 0]);
    });
}

#[test]
fn a_node_without_an_authority_refuses_and_others_take_its_place() {
    run(async {
        let mut w = World::registered();
        let shares = |w: &World, seat: usize| w.nodes[seat].shares.clone();
        w.nodes[1] = Node::with(&w.cluster, 2, shares(&w, 1), w.cluster.verifier(), 64);
        assert_eq!(w.code().await, None);
        assert_eq!(w.asked(), [1, 0, 1]);
        w.nodes[0] = Node::with(&w.cluster, 1, shares(&w, 0), w.cluster.verifier(), 64);
        assert_eq!(w.code().await, Some(RefusalCode::AuthorityMissing));
    });
}

#[test]
fn within_its_lease_a_yes_needs_nobody_and_after_it_silence_is_a_no() {
    run(async {
        let mut w = World::registered();
        assert_eq!(w.code().await, None);
        let lists = w.authorities[0].lists();
        let ports: Vec<u16> = w.authorities.iter().map(AuthSimple::port).collect();
        w.authorities.clear();
        assert_eq!(w.code().await, None, "warm");
        let own = w.nodes[0].holder.authority().unwrap();
        own.about().await.unwrap_err();
        own.permit(&w.guest.request(&w.cluster, w.disk()).0, &identity(&w.cluster, &w.guest.evidence), None, CLIENT).await.unwrap();
        assert!(own.health().failed.is_some(), "a lease hides no outage");
        w.past_the_lease();
        let refusal = w.served(w.disk()).await.unwrap_err();
        assert_eq!(refusal.code, RefusalCode::AuthorityUnavailable);
        assert!(refusal.code.retryable() && refusal.retry_after_ms > 0);
        assert!(w.nodes[0].holder.authority().unwrap().health().failed.is_some());

        // The port may be taken meanwhile by another test's connection for a moment.
        for port in ports {
            let server = until("the port", || AuthSimple::start(port, lists.clone()).ok()).await;
            w.authorities.push(server);
        }
        assert_eq!(w.code().await, None, "back");
        assert_eq!(w.nodes[0].holder.authority().unwrap().health().failed, None);

        // A withdrawn approval lasts until its lease ends.
        w.forget_app(&[1, 2, 3]);
        assert_eq!(w.code().await, None);
        w.past_the_lease();
        assert_eq!(w.code().await, Some(RefusalCode::AuthorityDenied));
        w.authorities.iter().for_each(|server| server.fail(Some(500)));
        assert_eq!(w.code().await, Some(RefusalCode::AuthorityUnavailable));
    });
}

#[test]
fn a_lease_in_use_is_renewed_beside_the_request_that_finds_it_old() {
    run(async {
        let w = World::registered();
        assert_eq!(w.code().await, None);
        let ((request, _), identity) = (w.guest.request(&w.cluster, w.disk()), identity(&w.cluster, &w.guest.evidence));
        let leased = || w.nodes[0].holder.authority().unwrap().leased(&request, &identity, None);
        let (start, server) = (w.nodes[0].now.get(), &w.authorities[0]);
        let set_age = |ms| w.nodes.iter().for_each(|node| node.now.set(start.plus_ms(ms)));

        // The request is served while the authority holds back its answer.
        let received = server.received();
        server.hold(true);
        set_age(8_000);
        assert_eq!(w.code().await, None);
        until("the renewal's query", || (server.received() > received).then_some(())).await;
        set_age(10_000);
        assert!(leased().is_none());
        server.hold(false);
        until("the extended lease", leased).await;

        // A denial at the next renewal ends the lease before its 18 s.
        w.forget_app(&[1]);
        set_age(15_900);
        until("the lease's end", || leased().is_none().then_some(())).await;
        assert_eq!(w.code().await, Some(RefusalCode::AuthorityDenied));
    });
}

#[test]
fn an_unregistered_app_is_adopted_once_the_authority_allows_it() {
    run(async {
        let w = World::delegated();
        w.forget_app(&[1, 2, 3]);
        let known = |w: &World| w.cluster.log.read(|state| state.apps.get(&APP).cloned());
        assert_eq!(w.code().await, Some(RefusalCode::AuthorityDenied));
        assert_eq!(known(&w), None, "a no adopts nothing");
        let (app, hash) = (w.info.app_id.clone(), w.info.compose_hash.clone());
        w.authorities.iter().for_each(|server| server.change(|lists| _ = lists.apps.insert(app.clone(), BTreeSet::from([hash.clone()]))));
        let keys = w.served(w.disk()).await.unwrap().keys;
        let row = known(&w).unwrap();
        assert_eq!(row.adopted.as_ref().map(|row| row.adopt.basis), Some(AdoptBasis::Booted));
        let again = w.served(w.disk()).await.unwrap().keys;
        assert!(keys[0].bytes.expose(|first| again[0].bytes.expose(|second| first == second)));
        assert_eq!(known(&w).unwrap().adopted, row.adopted, "once");

        // A revocation by the operators takes effect at once, despite any lease.
        assert_eq!(w.cluster.govern(ActionKind::Revoke, Object::Delegation, vec![]), None);
        assert_eq!(w.code().await, Some(RefusalCode::DelegationRevoked));
        assert_eq!(w.cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), asking().encode()), None);
        assert_eq!(w.code().await, None, "registered, it needs no delegation");
    });
}

#[test]
fn a_certificate_request_is_authorized_by_the_guests_boot_state() {
    run(async {
        let w = World::registered();
        w.served(vec![KeyRequest::new(KeyClass::P256, vec![]).unwrap()]).await.unwrap();
        let at_boot = BootInfo::at_boot(&identity(&w.cluster, &w.guest.evidence), Some(IMAGE)).unwrap();
        let body = &w.authorities[0].asked()[0];
        assert_eq!(body["mrAggregated"], at_boot.mr_aggregated.as_str());
        assert_eq!(body["mrSystem"], at_boot.mr_system.as_str());
        assert_eq!(body["keyProviderInfo"], "");
    });
}

#[test]
fn the_os_image_comes_from_boot_registers_and_never_from_the_guest() {
    run(async {
        // A guest can measure any image hash, so any OS can claim to be the allowed one.
        let measuring =
            |payload: &'static [u8]| move |cluster: &Cluster| Client::legacy_after(cluster, "guest", &[("os-image-hash", payload)]);
        let liar = World::of(measuring(&IMAGE), &OsImages::new()).with_policy();
        let refusal = liar.served(liar.disk()).await.unwrap_err();
        assert_eq!((refusal.code, refusal.got.as_str()), (RefusalCode::AuthorityDenied, "OS image is not allowed"));
        assert_eq!(liar.authorities[0].asked()[0]["osImageHash"], "");
        // An authority that lists the empty hash would accept any OS, but the holders do not.
        liar.authorities.iter().for_each(|server| server.change(|lists| _ = lists.os_images.insert(String::new())));
        assert_eq!(liar.code().await, Some(RefusalCode::OsImageUnknown));
        // The claim is also ignored if the registers are known. Upstream guests measure nothing if their KMS sent no hash.
        for payload in [&b""[..], &[9; 32], &[9; 31]] {
            let w = World::of(measuring(payload), &known_images()).with_policy();
            assert_eq!(w.code().await, None, "{payload:?}");
            assert_eq!(w.authorities[0].asked()[0]["osImageHash"], w.info.os_image_hash.as_str());
        }
    });
}

#[test]
fn a_claim_to_a_key_is_checked_with_the_signers_own_authority() {
    run(async {
        let w = World::registered();
        let claim = w.guest.claim(&w.cluster, &AppKey::generate()).encode();
        let verdict = |authority: Option<OwnAuthority>| {
            let verify = claim::verifier(w.cluster.id, w.nodes[0].log.clone(), w.nodes[0].verifier.clone(), authority);
            let claim = claim.clone();
            async move { verify(claim, NodeIndex(0)).await.map_err(|refusal| refusal.code) }
        };
        assert_eq!(verdict(None).await, Err(RefusalCode::AuthorityMissing));
        assert_eq!(verdict(w.nodes[0].holder.authority().cloned()).await, Ok(()));
        w.forget_app(&[2]);
        assert_eq!(verdict(w.nodes[1].holder.authority().cloned()).await, Err(RefusalCode::AuthorityDenied));
    });
}

#[test]
fn requests_about_a_guest_that_come_while_it_is_asked_about_share_the_answer() {
    run(async {
        let w = World::registered();
        w.upgrade(None);
        let (own, server) = (w.nodes[0].holder.authority().unwrap(), &w.authorities[0]);
        let identity = identity(&w.cluster, &w.guest.evidence);
        let (request, _) = w.guest.request(&w.cluster, w.disk());
        let (of_certificates, _) = w.guest.request(&w.cluster, vec![KeyRequest::new(KeyClass::P256, vec![]).unwrap()]);
        let of_certificates = ReleaseRequest { mode: Mode::Legacy, ..of_certificates };
        let received = |wanted: usize| until("the question", move || (server.received() == wanted).then_some(()));

        // Twenty concurrent requests share a query, although the first gives up. The guest's boot state needs a second query.
        server.hold(true);
        let mut all: Vec<_> = (0..20).map(|_| Box::pin(own.permit(&request, &identity, None, CLIENT))).collect();
        let mut other = Box::pin(own.permit(&of_certificates, &identity, None, CLIENT));
        for waiting in all.iter_mut().chain([&mut other]) {
            assert!(futures::poll!(waiting).is_pending());
        }
        drop(all.remove(0));
        received(2).await;
        server.hold(false);
        assert!(join_all(all).await.iter().all(Result::is_ok));
        other.await.unwrap();
        assert_eq!((server.received(), server.asked().len()), (2, 2));
        own.permit(&request, &identity, None, CLIENT).await.unwrap();
        assert_eq!(server.received(), 2, "a lease");

        // Errors and denials are shared too, but are not cached for later requests.
        w.past_the_lease();
        for (status, code) in [(Some(500), RefusalCode::AuthorityUnavailable), (None, RefusalCode::AuthorityDenied)] {
            let before = server.received();
            server.fail(status);
            w.forget_app(&[1]);
            server.hold(true);
            let mut all: Vec<_> = (0..5).map(|_| Box::pin(own.permit(&request, &identity, None, CLIENT))).collect();
            for waiting in &mut all {
                assert!(futures::poll!(waiting).is_pending());
            }
            received(before + 1).await;
            server.hold(false);
            let answers: Vec<_> = join_all(all).await.into_iter().map(|answer| answer.unwrap_err().code).collect();
            assert_eq!((answers, server.received()), (vec![code; 5], before + 1));
            assert_eq!(own.permit(&request, &identity, None, CLIENT).await.unwrap_err().code, code);
            assert_eq!(server.received(), before + 2, "asked anew");
        }
    });
}

#[test]
fn each_holder_needs_the_launch_ticket_itself() {
    run(async {
        let mut w = World::registered();
        w.upgrade(ticket(1).as_ref());
        // The coordinator lets everybody pass.
        w.authorities[0].change(|lists| lists.epochs.as_mut().unwrap().ticket_hash = None);
        let public_hash = LaunchTicket::parse(&hex(ticket(1).unwrap().hash())).unwrap();
        let verify =
            claim::verifier(w.cluster.id, w.nodes[1].log.clone(), w.nodes[1].verifier.clone(), w.nodes[1].holder.authority().cloned());
        let claim = w.guest.claim(&w.cluster, &AppKey::generate());
        let denied = Some(RefusalCode::AuthorityDenied);
        // The first request leaves leases for this guest.
        for (ticket, code) in [(ticket(1), None), (None, denied), (ticket(2), denied), (public_hash, denied), (ticket(1), None)] {
            w.ticket = ticket.clone();
            assert_eq!(w.code().await, code);
            assert_eq!(verify(AppPkClaim { ticket, ..claim.clone() }.encode(), NodeIndex(0)).await.err().map(|refusal| refusal.code), code);
        }
    });
}

#[test]
fn a_ticket_that_nobody_would_check_is_refused() {
    run(async {
        let mut w = World { ticket: ticket(1), ..World::registered() };
        assert_eq!(w.code().await, Some(RefusalCode::AuthorityVersion));
        assert_eq!(w.cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), Cluster::legacy_policy().encode()), None);
        assert_eq!(w.code().await, Some(RefusalCode::TicketUnchecked));
        w.nodes[0] = Node::with(&w.cluster, 1, w.nodes[0].shares.clone(), w.cluster.verifier(), 64);
        assert_eq!(w.code().await, Some(RefusalCode::TicketUnchecked));
        w.ticket = None;
        assert_eq!((w.code().await, w.asked()), (None, vec![0, 0, 0]));
    });
}

#[test]
fn holders_give_no_partial_of_an_epoch_that_their_authority_has_not_reached() {
    run(async {
        let w = World::registered();
        w.upgrade(None);
        w.authorities[0].change(|lists| lists.epochs.as_mut().unwrap().app_epoch = 1);
        let mut ahead = w.disk();
        ahead.iter_mut().for_each(|key_request| key_request.app_epoch = 1);
        assert_eq!(w.served(ahead).await.err().map(|refusal| refusal.code), Some(RefusalCode::AuthorityEpoch));
        let without = Node::with(&w.cluster, 1, w.nodes[0].shares.clone(), w.cluster.verifier(), 64);
        for (node, app_epoch) in [(&w.nodes[0], Ok(1)), (&w.nodes[1], Ok(0)), (&without, Err(RefusalCode::AuthorityMissing))] {
            assert_eq!(node.holder.current_env_key(APP).await.map(|id| id.app_epoch).map_err(|refusal| refusal.code), app_epoch);
        }
    });
}

#[test]
fn a_flood_of_queries_delays_only_its_own_device_and_sender() {
    run(async {
        let w = World::registered();
        w.upgrade(ticket(0).as_ref());
        let (own, server) = (w.nodes[0].holder.authority().unwrap(), &w.authorities[0]);
        let (request, _) = w.guest.request(&w.cluster, w.disk());
        let variant = |event: u8| identity(&w.cluster, &Client::legacy_after(&w.cluster, "guest", &[("event", &[event])]).evidence);
        let guests: Vec<_> = (0..3).map(variant).collect();
        let tickets: Vec<_> = (0..70).map(ticket).collect();
        let permit = |guest: usize, ticket: usize, sender: u16| {
            let asked = own.permit(&request, &guests[guest], tickets[ticket].as_ref(), Origin::Sender(NodeIndex(sender)));
            Box::pin(tokio::task::unconstrained(asked))
        };
        let received = |wanted: usize| until("the queries", move || (server.received() == wanted).then_some(()));
        permit(0, 0, 2).await.unwrap();

        // Node 2 varies the measurements and tickets of one device. Eight queries start, and the others wait.
        server.hold(true);
        let mut flood: Vec<_> = (1..70).map(|number| permit(number % 3, number, 2)).collect();
        for waiting in &mut flood {
            assert!(futures::poll!(waiting).is_pending());
        }
        received(1 + 8).await;

        // A renewal and a request through node 3 pass the queue.
        w.nodes[0].now.set(w.nodes[0].now.get().plus_ms(8_000));
        permit(0, 0, 2).await.unwrap();
        let mut honest = permit(1, 0, 3);
        assert!(futures::poll!(&mut honest).is_pending());
        received(1 + 8 + 2).await;

        // A queued request is served when its turn comes.
        let mut queued = permit(2, 0, 2);
        assert!(futures::poll!(&mut queued).is_pending());
        flood.truncate(8);
        server.hold(false);
        assert!(join_all(flood).await.iter().all(Result::is_err));
        honest.await.unwrap();
        queued.await.unwrap();
    });
}
