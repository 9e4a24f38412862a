//! `dstack cluster init`: verification of the genesis attestations, which yields the pin.
//!
//! Never: prints a pin unless all `n` nodes attest to it.
//! Source: threshold.md §1.6.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use dstack_attest::{VerifyContext, verify};
use dstack_protocol::genesis::GenesisAttestation;
use dstack_protocol::printable::line;
use dstack_protocol::rpc::PATH_GENESIS_ATTESTATION;
use dstack_protocol::{Generation, RefusalCode, RootTag, Seat, UnixMillis, Wire, binding};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_threshold::share::{group_name, is_public_key};

use super::{ClusterFolder, backup_warning};
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{CallError, NodeArguments, Nodes, PAUSE, block_on};
use crate::waiting::Waiting;
use crate::{files, landmark};

pub(crate) const HELP: &str =
    "Prints the pin as JSON: {\"cluster_id\":…,\"pk_prf\":…,\"generation\":0,\"ca_pub\":…,\"id_pub\":…,\"pk_enc\":…}. Publish it, and put it into
the measured configuration of every workload (`dstack app measure --pin`). `ca_pub` is the public key of the cluster's root CA,
`id_pub` that of its identity, which signs app keys, and `pk_enc` the key to which owners seal secrets. Never take a pin from a single node.

Example: dstack cluster init --genesis cluster --pin-out pin.json";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// How long to wait for all nodes.
    #[arg(long, default_value = "2m", value_parser = args::duration)]
    timeout: Duration,
    /// The generation whose pin is wanted. Ask for that of a new one before the next resharing.
    #[arg(long, default_value_t = 0)]
    generation: u32,
    /// Also write the pin to this file.
    #[arg(long)]
    pin_out: Option<PathBuf>,
    /// Print the pin although the roots were reshared. It then proves nothing about their origin: only compare it with the published one.
    #[arg(long)]
    reshared: bool,
    /// Verify and print the pin, but write no file.
    #[arg(long)]
    dry_run: bool,
}

impl Arguments {
    /// The arguments that write the first pin of a new cluster.
    pub(super) const fn first(nodes: NodeArguments, timeout: Duration, pin_out: PathBuf) -> Self {
        Self { nodes, timeout, generation: 0, pin_out: Some(pin_out), reshared: false, dry_run: false }
    }
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    if !nodes.folder.genesis.has_roots() {
        return Err(Failure::usage("a cluster of fewer than 3 nodes has no root", "plan 3 or more seats"));
    }
    let attestations = block_on(collect(&nodes, Generation(arguments.generation), arguments.timeout))?;
    let pin = agree(&nodes.folder, &attestations, Generation(arguments.generation), SystemClock::new().now())?;
    // A malicious first leader could generate the roots alone, in a forged log, and then reshare them to the honest nodes.
    if !arguments.reshared && attestations.values().any(|attestation| attestation.transcript == [0; 32]) {
        let what = "the roots were reshared, so these nodes cannot attest that no single node ever knew them";
        return Err(Failure::wrong(
            what,
            "use the pin of the first day, which --reshared lets you compare; if there is none, make new roots with `dstack generation new`",
        ));
    }
    // A second run finds its own pin. Any other file is not replaced.
    let is_written = |path: &PathBuf| files::read(path, pin.len()).is_ok_and(|found| found == pin.as_bytes());
    if let Some(path) = arguments.pin_out.as_ref().filter(|path| !arguments.dry_run && !is_written(path)) {
        files::write_new(path, pin.as_bytes())?;
    }
    let statuses = block_on(async {
        if !arguments.dry_run {
            landmark::remember(&nodes).await;
        }
        Ok(backup_warning::statuses(&nodes).await)
    })?;
    backup_warning::print(statuses.iter());
    if statuses.iter().any(|status| status.pointer("/state/backup/needed").is_some_and(serde_json::Value::is_null)) {
        eprintln!("next: `dstack policy custodians`; without custodians the loss of too many nodes cannot be recovered");
    }
    Ok(pin)
}

/// One genesis attestation for each root and seat.
type Attestations = BTreeMap<(RootTag, Seat), GenesisAttestation>;

/// The seats that must attest: all of the first roster, and of a later one those that have a node.
fn attesters(folder: &ClusterFolder) -> impl Iterator<Item = Seat> {
    let are_all = folder.directory.version() == 0 || folder.filled.len() < usize::from(folder.threshold);
    folder.seats().map(|grant| grant.seat).filter(move |seat| are_all || folder.filled.contains(seat))
}

/// Collects all attestations. Each is verified on arrival, so that a faulty node ends the wait at once.
async fn collect(nodes: &Nodes, generation: Generation, timeout: Duration) -> Result<Attestations, Failure> {
    let until = tokio::time::Instant::now() + timeout;
    let mut attestations = Attestations::new();
    let mut answered = BTreeSet::new();
    let seats = attesters(&nodes.folder).count();
    if nodes.addresses.len() < seats {
        let what = format!("{} nodes are named, the cluster has {seats}", nodes.addresses.len());
        return Err(Failure::usage(what, "name every node with --node, or none"));
    }
    let roots = nodes.folder.genesis.roots();
    let mut waiting = Waiting::new();
    loop {
        let mut waiting_for = BTreeMap::new();
        for (address, root) in nodes.addresses.iter().flat_map(|address| roots.iter().map(move |root| (address, *root))) {
            if answered.contains(&(address, root)) || waiting_for.contains_key(address) {
                continue;
            }
            match nodes.get(address, &path_of(generation, root)).await {
                Ok(answer) => {
                    let wrong = |why: String| Failure::wrong(format!("{address}: {}", line(&why)), NOT_A_PIN);
                    let attestation =
                        GenesisAttestation::decode(&answer.body).map_err(|error| wrong(format!("genesis certificate: {error}")))?;
                    check(&nodes.folder, (generation, root), &attestation, SystemClock::new().now()).map_err(wrong)?;
                    answered.insert((address, root));
                    attestations.insert((root, attestation.seat), attestation);
                }
                // A node of an earlier release does not know that root.
                Err(CallError::Refused(refused))
                    if root == RootTag::Enc && [RefusalCode::RootNotPlanned, RefusalCode::UnknownMethod].contains(&refused.code) =>
                {
                    answered.insert((address, root));
                }
                Err(error) if error.is_transient() || matches!(error, CallError::Resolve { .. }) => {
                    waiting_for.insert(address, error);
                }
                Err(error) => return Err(error.failure()),
            }
        }
        // Whether root `enc` exists is known once every node has answered.
        let is_awaited = |root: &&RootTag| **root != RootTag::Enc || answered.len() < nodes.addresses.len() * roots.len();
        let proved = |seat: &Seat| roots.iter().filter(is_awaited).all(|root| attestations.contains_key(&(*root, *seat)));
        let missing: Vec<String> = attesters(&nodes.folder).filter(|seat| !proved(seat)).map(|seat| seat.to_string()).collect();
        if missing.is_empty() {
            return Ok(attestations);
        }
        if waiting_for.is_empty() {
            let what = format!("no node answered for seat {}: two addresses lead to one node", missing.join(", "));
            return Err(Failure::usage(what, "name every node once with --node, or none"));
        }
        let (runs, silent): (Vec<&CallError>, Vec<_>) = waiting_for.values().partition(|error| matches!(error, CallError::Refused(_)));
        let running = format!("{} of {} nodes answer", nodes.addresses.len() - silent.len(), nodes.addresses.len());
        let reasons = if silent.is_empty() { runs.iter().take(1).collect::<Vec<_>>() } else { silent.iter().collect() };
        let reasons = reasons.iter().map(|error| line(&error.to_string())).collect::<Vec<_>>().join("; ");
        if tokio::time::Instant::now() >= until {
            let what = format!("the cluster has not formed; {running}: {reasons}");
            return Err(Failure::unable(what, "see the nodes' logs and `dstack cluster status`; all nodes must run at genesis"));
        }
        let why = if waiting_for.values().all(CallError::is_forming) { String::new() } else { format!(": {reasons}") };
        waiting.on(format!("the key generation; {running}{why}"));
        tokio::time::sleep(PAUSE).await;
    }
}

/// Nodes of release 0.1.0 know only the path without a generation.
fn path_of(generation: Generation, root: RootTag) -> String {
    let path = format!("{PATH_GENESIS_ATTESTATION}/{}", root.name());
    if generation.0 == 0 { path } else { format!("{path}/{generation}") }
}

/// Public key of a root, attested by `t` seats on as many hosts, of which at least one is honest.
pub(crate) async fn root_key(nodes: &Nodes, generation: Generation, root: RootTag) -> Result<Vec<u8>, Failure> {
    let mut proofs: BTreeMap<Vec<u8>, BTreeMap<Seat, [u8; 32]>> = BTreeMap::new();
    let mut last = None;
    for address in &nodes.addresses {
        let checked = match nodes.get(address, &path_of(generation, root)).await {
            Err(error) => Err(error.failure()),
            Ok(answer) => GenesisAttestation::decode(&answer.body)
                .map_err(|error| error.to_string())
                .and_then(|attestation| {
                    check(&nodes.folder, (generation, root), &attestation, SystemClock::new().now()).map(|host| (attestation, host))
                })
                .map_err(|why| Failure::wrong(format!("{address}: {}", line(&why)), NOT_A_PIN)),
        };
        match checked {
            Err(failure) => last = Some(failure),
            Ok((attestation, host)) => {
                let seats = proofs.entry(attestation.public_key.clone()).or_default();
                seats.insert(attestation.seat, host);
                if seats.values().collect::<BTreeSet<_>>().len() >= usize::from(nodes.folder.threshold) {
                    return Ok(attestation.public_key);
                }
            }
        }
    }
    let what = format!("fewer than {} nodes prove one key of root {}", nodes.folder.threshold, root.name());
    Err(last.unwrap_or_else(|| Failure::unable(what, "name more nodes with --node, or give the pin of `dstack cluster init` with --pin")))
}

const NOT_A_PIN: &str = "do not use this cluster; find out which binary and machine that node runs";

/// Verifies one node's attestation, and returns its host identity.
fn check(
    folder: &ClusterFolder,
    (generation, root): (Generation, RootTag),
    attestation: &GenesisAttestation,
    now: UnixMillis,
) -> Result<[u8; 32], String> {
    if attestation.root != root || attestation.generation != generation {
        return Err(format!("certificate is for root {} of generation {}", attestation.root.name(), attestation.generation));
    }
    let ca = folder.genesis.ca_algorithm;
    if !is_public_key(root, ca, &attestation.public_key) {
        return Err(format!("public key of root {} is not an element of {}", root.name(), group_name(root, ca)));
    }
    let seat = folder.seats().find(|seat| seat.seat == attestation.seat);
    let seat = seat.ok_or_else(|| format!("seat {} is not of this cluster", attestation.seat))?;
    let context = VerifyContext { now, roots: &folder.roots, collateral: &folder.collateral, tcb: &folder.node_tcb };
    let identity = verify(&attestation.evidence, &context).map_err(|error| format!("evidence: {}: {error}", error.class()))?;
    folder.accepts(&identity)?;
    // threshold.md §1.6: a seat belongs to one platform identity.
    if identity.platform_identity() != seat.platform_identity {
        return Err(format!("seat {} is spoken for by another machine, {}", seat.seat, hex::encode(identity.platform_identity())));
    }
    let expected = binding::genesis_attestation(
        &folder.cluster_id,
        attestation.generation,
        attestation.root,
        &attestation.public_key,
        &attestation.transcript,
    );
    identity.require_report_data(&expected).map_err(|error| format!("evidence is not about this root: {error}"))?;
    Ok(identity.device_id())
}

/// Builds the pin from the `n` attestations of every root.
fn agree(folder: &ClusterFolder, attestations: &Attestations, generation: Generation, now: UnixMillis) -> CommandResult {
    let public_key = |root| agreed(folder, attestations, (generation, root), now).map(|attestation| hex::encode(&attestation.public_key));
    let pk_prf = public_key(RootTag::Prf)?;
    let mut pin = format!("{{\"cluster_id\":\"{}\",\"pk_prf\":\"{pk_prf}\",\"generation\":{generation}", folder.cluster_id);
    for (member, root) in [("ca_pub", RootTag::Ca), ("id_pub", RootTag::Id)] {
        if folder.genesis.roots().contains(&root) {
            pin += &format!(",\"{member}\":\"{}\"", public_key(root)?);
        }
    }
    // A generation of an earlier release has no such root. If one node attests it, all must.
    if attestations.keys().any(|(root, _)| *root == RootTag::Enc) {
        pin += &format!(",\"pk_enc\":\"{}\"", public_key(RootTag::Enc)?);
    } else {
        eprintln!("warning: these roots open no sealed files; those of the next generation will (`dstack generation new`)");
    }
    Ok(pin + "}\n")
}

/// Checks that all `n` attestations of one root agree.
fn agreed<'c>(
    folder: &ClusterFolder,
    attestations: &'c Attestations,
    (generation, root): (Generation, RootTag),
    now: UnixMillis,
) -> Result<&'c GenesisAttestation, Failure> {
    let mut first: Option<&GenesisAttestation> = None;
    let mut hosts = BTreeMap::new();
    for seat in attesters(folder) {
        let wrong = |what: String| Failure::wrong(line(&what), NOT_A_PIN);
        let missing = || wrong(format!("no certificate for seat {seat} of root {}", root.name()));
        let attestation = attestations.get(&(root, seat)).ok_or_else(missing)?;
        let host = check(folder, (generation, root), attestation, now).map_err(|why| wrong(format!("seat {seat}: {why}")))?;
        if let Some(other) = hosts.insert(host, seat) {
            return Err(wrong(format!("seats {other} and {seat} run on one host")));
        }
        let same = first.is_none_or(|f| f.public_key == attestation.public_key && f.transcript == attestation.transcript);
        if !same {
            return Err(wrong(format!("seat {seat} proves another root than the seats before it")));
        }
        first = first.or(Some(attestation));
    }
    first.ok_or_else(|| Failure::wrong("the cluster has no seats", NOT_A_PIN))
}

#[cfg(test)]
mod tests {
    use dstack_attest::{CollateralBundle, TrustRoots};
    use dstack_emulator::{Host, Machine, Measured, SoftwareRoots};
    use dstack_protocol::genesis::{AllowedNode, Authority, CaAlgorithm, Genesis, SeatGrant, collateral_id};
    use dstack_tee::Device as _;

    use dstack_threshold::group::{Edwards25519, Group, Ristretto255, Secp256k1};

    use super::*;

    struct World {
        folder: ClusterFolder,
        machines: Vec<Machine>,
        roots: SoftwareRoots,
        now: UnixMillis,
    }

    const TRANSCRIPT: [u8; 32] = [7; 32];

    /// Any element will do as a public key here.
    fn element<G: Group>(number: u64) -> Vec<u8> {
        G::encode(&G::mul_base(&G::scalar_from_u64(number))).as_ref().to_vec()
    }

    fn public_key(root: RootTag) -> Vec<u8> {
        match root {
            RootTag::Prf => element::<Ristretto255>(5),
            RootTag::Ca => element::<Edwards25519>(5),
            RootTag::Id => element::<Secp256k1>(5),
            RootTag::Enc => element::<Ristretto255>(7),
        }
    }

    impl World {
        /// Two TDX nodes and a Nitro node under software roots.
        fn new() -> Self {
            let now = SystemClock::new().now();
            let roots = SoftwareRoots::generate(now).unwrap();
            let machines =
                vec![Machine::tdx("one", &roots).unwrap(), Machine::tdx("two", &roots).unwrap(), Machine::nitro("three", &roots).unwrap()];
            let mut allowed_nodes: Vec<_> =
                machines.iter().map(|m| AllowedNode { platform: m.platform(), measurement: m.measurement() }).collect();
            allowed_nodes.sort();
            allowed_nodes.dedup();
            let grant = |(number, m): (u16, &Machine)| SeatGrant {
                seat: Seat(number),
                address: format!("127.0.0.1:{number}"),
                platform_identity: m.host().identity().to_vec(),
                hosts: Vec::new(),
            };
            let genesis = Genesis {
                random: [1; 32],
                n: 3,
                t: 2,
                f: 0,
                ca_algorithm: CaAlgorithm::Ed25519,
                authority: Authority::OperatorQuorum,
                chain_settings: Vec::new(),
                k: 1,
                r: 1,
                timelock_s: 0,
                operators: vec![[2; 32]],
                allowed_nodes,
                software_roots: Vec::new(),
                seats: (1..).zip(&machines).map(grant).collect(),
                collateral_id: collateral_id(roots.bundle()),
            };
            let trusted = TrustRoots::none().with_software_root(roots.tdx_root_der()).unwrap();
            let trusted = trusted.with_software_root(roots.nitro_root_der()).unwrap();
            let folder = ClusterFolder::new(&PathBuf::new(), genesis, CollateralBundle::parse(roots.bundle()).unwrap(), trusted);
            Self { folder, machines, roots, now }
        }

        fn attestation(&self, root: RootTag, seat: u16, by: &Machine) -> GenesisAttestation {
            let public_key = public_key(root);
            let report_data = binding::genesis_attestation(&self.folder.cluster_id, Generation(0), root, &public_key, &TRANSCRIPT);
            GenesisAttestation {
                seat: Seat(seat),
                generation: Generation(0),
                root,
                public_key,
                transcript: TRANSCRIPT,
                evidence: by.evidence(report_data).unwrap(),
            }
        }

        fn all(&self) -> Attestations {
            let of =
                |root| (1..).zip(&self.machines).map(move |(seat, machine)| ((root, Seat(seat)), self.attestation(root, seat, machine)));
            RootTag::ALL.into_iter().flat_map(of).collect()
        }

        fn refusal(&self, attestations: &Attestations) -> String {
            let mut report = Vec::new();
            agree(&self.folder, attestations, Generation(0), self.now).unwrap_err().report(&mut report).unwrap();
            String::from_utf8(report).unwrap()
        }
    }

    #[test]
    fn all_nodes_proving_one_root_give_the_pin() {
        let world = World::new();
        let pin = agree(&world.folder, &world.all(), Generation(0), world.now).unwrap();
        let pin: serde_json::Value = serde_json::from_str(&pin).unwrap();
        assert_eq!(pin["cluster_id"], world.folder.cluster_id.to_string());
        for (member, root) in [("pk_prf", RootTag::Prf), ("ca_pub", RootTag::Ca), ("id_pub", RootTag::Id), ("pk_enc", RootTag::Enc)] {
            assert_eq!(pin[member], hex::encode(public_key(root)), "{member}");
        }
        assert_eq!(pin["generation"], 0);
    }

    #[test]
    fn fewer_than_all_nodes_give_no_pin() {
        let world = World::new();
        for root in RootTag::ALL {
            let mut attestations = world.all();
            attestations.remove(&(root, Seat(2)));
            assert!(world.refusal(&attestations).contains(&format!("no certificate for seat 2 of root {}", root.name())));
        }
    }

    #[test]
    fn two_seats_on_one_host_give_no_pin() {
        let mut world = World::new();
        let on = |host| Machine::new(Host::tdx(host, &world.roots).unwrap().with_instance("kms-2", &world.roots).unwrap());
        let (apart, together) = (on("two"), on("one"));
        world.folder.genesis.seats[1].platform_identity = apart.host().identity();
        world.folder.genesis.allowed_nodes.push(AllowedNode { platform: apart.platform(), measurement: apart.measurement() });
        world.folder.directory = world.folder.first_directory();
        world.machines[1] = apart;
        agree(&world.folder, &world.all(), Generation(0), world.now).unwrap();
        world.machines[1] = together;
        assert!(world.refusal(&world.all()).contains("seats 1 and 2 run on one host"));
    }

    #[test]
    fn each_lie_of_one_node_is_found() {
        for root in RootTag::ALL {
            lies_are_found(root);
        }
    }

    fn lies_are_found(root: RootTag) {
        let world = World::new();
        let replaced = |attestation: GenesisAttestation| {
            let mut attestations = world.all();
            attestations.insert((root, attestation.seat), attestation);
            world.refusal(&attestations)
        };
        let good = |seat: u16| world.attestation(root, seat, &world.machines[usize::from(seat) - 1]);

        // Evidence is bound to the root key that it was made for.
        let mut other_key = good(2);
        other_key.public_key = match root {
            RootTag::Prf => element::<Ristretto255>(6),
            RootTag::Ca => element::<Edwards25519>(6),
            RootTag::Id => element::<Secp256k1>(6),
            RootTag::Enc => element::<Ristretto255>(8),
        };
        assert!(replaced(other_key).contains("evidence is not about this root"));
        let mut other_transcript = good(3);
        other_transcript.transcript = [8; 32];
        assert!(replaced(other_transcript).contains("evidence is not about this root"));
        let mut no_point = good(1);
        no_point.public_key.fill(0xff);
        assert!(replaced(no_point).contains("not an element"));

        // A valid attestation of another root key disagrees with the others.
        let mut own_root = good(2);
        own_root.transcript = [8; 32];
        let report_data =
            binding::genesis_attestation(&world.folder.cluster_id, Generation(0), root, &own_root.public_key, &own_root.transcript);
        own_root.evidence = world.machines[1].evidence(report_data).unwrap();
        assert!(replaced(own_root).contains("another root"));

        // A machine cannot attest for two seats, and an unknown machine for none.
        assert!(replaced(world.attestation(root, 2, &world.machines[0])).contains("another machine"));
        let foreign = Machine::tdx("foreign", &world.roots).unwrap();
        assert!(replaced(world.attestation(root, 2, &foreign)).contains("has no seat"));

        // Another binary on the right machine.
        let other_binary = Machine::tdx("two", &world.roots).unwrap().running(Measured::executable(b"another"));
        assert!(replaced(world.attestation(root, 2, &other_binary)).contains("not allowed by the genesis document"));

        // Bytes of evidence that no root signed.
        let mut broken = good(2);
        let middle = broken.evidence.len() / 2;
        broken.evidence[middle] ^= 1;
        assert!(replaced(broken).contains("evidence"));

        // An attestation of one root does not count for another.
        let mut another = good(1);
        another.root = if root == RootTag::Ca { RootTag::Id } else { RootTag::Ca };
        assert!(replaced(another).contains("certificate is for root"));

        let mut later = good(1);
        later.generation = Generation(1);
        assert!(replaced(later).contains("generation 1"));
    }
}
