//! Search of the nodes' memory for a root secret (threshold.md §10, 7).
//!
//! A special build exports each dealer's constants to this test; their sums are the four roots. Every node's memory is searched for them
//! in all encodings while the cluster forms, releases keys, opens a file, signs, reshares, and is backed up and recovered. As a control, the same
//! search must find values known to be there.

use std::collections::BTreeMap;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::mpsc::{TryRecvError, channel};

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use base64::Engine as _;
use dstack_processes::process::run;
use dstack_processes::{Binaries, Cluster, ClusterError, ClusterSpec, Custodian, FORMING, MachineKind, until};
use dstack_protocol::{ClusterId, RootTag};
use dstack_threshold::group::{Edwards25519, Group, Ristretto255, Secp256k1};
use dstack_traffic::load::{await_epoch_after, refresh};
use dstack_traffic::sealed::{SealedFile, label};
use memchr::memmem::Finder;
use serde_json::json;

use crate::dstack::{Guests, csr, permitted, soon};
use crate::resharing::lose_share;
use crate::workload::{Workload, check_values, compose_file, key_requests, registered, runtime};

const RELEASES: usize = 100;
const OPENINGS: usize = 10;
/// New apps while the memory is searched.
const APPS: u16 = 5;

#[test]
fn no_memory_holds_a_root() {
    let Some(program) = exporting_node() else { return };
    let canary = hex::encode(random());
    let spec = ClusterSpec {
        node_program: Some(program),
        environment: vec![("DSTACK_MEMORY_CANARY".to_owned(), canary.clone())],
        ..crate::dstack::spec()
    };
    let mut cluster = Cluster::plan(&spec).unwrap();
    let exports: Vec<PathBuf> = (1..=3).map(|seat| cluster.dir().join(format!("constant-{seat}"))).collect();
    for (seat, export) in (1..=3).zip(&exports) {
        cluster.node(seat).environment.push(("DSTACK_INSECURE_EXPORT_FILE".to_owned(), export.display().to_string()));
    }
    cluster.start_all().unwrap();

    // Genesis: from the moment the constants are known, again and again until the roots are in force.
    let roots = until("the dealers' constants", FORMING, || {
        cluster.check_running()?;
        roots_of(&exports).ok_or_else(|| ClusterError::Unexpected { from: "exports".to_owned(), got: "not all twelve".to_owned() })
    })
    .unwrap();
    let needles = Needles::of(&roots);
    needles.find_themselves();
    let pids = pids_of(&mut cluster);
    let mut searches = 0;
    until("the roots to be in force", FORMING, || {
        assert_eq!(needles.search(&pids), [], "during genesis");
        searches += 1;
        cluster.check_running()?;
        cluster.nodes().iter_mut().try_for_each(|node| {
            let status = node.status()?;
            let formed = status["state"]["formation"] == "formed";
            if formed { Ok(()) } else { Err(ClusterError::Unexpected { from: node.name(), got: status["state"]["formation"].to_string() }) }
        })
    })
    .unwrap();
    assert!(searches > 0);
    // They are the roots: their public keys are the cluster's.
    let state = cluster.node(1).status().unwrap()["state"].clone();
    let pk_prf = state["pk_prf"].as_str().unwrap().to_owned();
    assert_eq!(roots_of(&exports).as_ref(), Some(&roots), "another attempt replaced the one that was searched for");
    for (root, member) in roots.iter().zip(["pk_prf", "ca_pub", "id_pub", "pk_enc"]) {
        assert_eq!(state[member], hex::encode(&root.public_key), "{member}");
    }

    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    let app = registered(&cluster, "first", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let client = web.client(&cluster.kms_urls());
    let runtime = runtime();
    let release = || check_values(&runtime.block_on(client.release(&web.app_id, &key_requests())).unwrap());
    let keys = release();
    needles.absent_during("releases", &pids, || (0..RELEASES).for_each(|_| assert_eq!(release(), keys)));
    searched_while_a_file_opens(&cluster, &web, &roots[3], &pids);
    searched_while_roots_sign(&mut cluster, &needles, &pids);
    searched_while_shares_move(&mut cluster, &needles);
    let web = Workload::boot(&cluster, "web", &app);
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.kms_urls()))), keys);
    let pids = pids_of(&mut cluster);

    // The same search finds what is there: a text from the environment, the cluster's id and the public key as raw bytes.
    for (what, bytes) in [
        ("text canary", canary.into_bytes()),
        ("cluster id", hex::decode(&cluster.cluster_id).unwrap()),
        ("public key", hex::decode(&pk_prf).unwrap()),
    ] {
        let known = Needles { named: BTreeMap::from([(what.to_owned(), bytes)]) };
        assert_eq!(known.search(&pids).len(), 3, "{what} is in every node's memory and was not found");
    }
}

/// The file's key, the key that wraps it, and the point from which that one comes.
fn searched_while_a_file_opens(cluster: &Cluster, web: &Workload, enc: &Root, pids: &[u32]) {
    let (file, runtime) = (SealedFile::new(&label(cluster.pin().unwrap(), web.app_id)), runtime());
    let open = || runtime.block_on(async { file.open(&web.client(&cluster.kms_urls())).await }).unwrap();
    let wrapping_key = open().keys[0].bytes().expose(|key| key.to_vec());
    let (cipher, mut file_key) = (LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &wrapping_key).unwrap()), file.wrapped.ct);
    let file_key = cipher.open_in_place(Nonce::assume_unique_for_key([0; 12]), Aad::empty(), &mut file_key).unwrap().to_vec();
    let point = Ristretto255::decode(&file.wrapped.u).unwrap() * Ristretto255::decode_scalar(&enc.forms[0]).unwrap();

    let named = [("file key", file_key), ("wrapping key", wrapping_key), ("shared point", Ristretto255::encode(&point).to_vec())];
    let needles = Needles { named: named.map(|(name, bytes)| (name.to_owned(), bytes)).into() };
    needles.find_themselves();
    needles.absent_during("openings", pids, || (0..OPENINGS).for_each(|_| drop(open())));
}

/// New apps, one after the other: each costs root `prf` a release of legacy mode, root `ca` an app CA, root `id` three signatures.
fn searched_while_roots_sign(cluster: &mut Cluster, needles: &Needles, pids: &[u32]) {
    let (guests, _) = Guests::new(cluster);
    let id: [u8; 32] = hex::decode(&cluster.cluster_id).unwrap().try_into().unwrap();
    needles.absent_during("signatures", pids, || {
        for number in 0..APPS {
            let compose = compose_file(cluster.dir(), "web", &format!("alpine:memory-{number}"));
            let app = permitted(cluster, cluster.measure("web", &compose, MachineKind::Tdx).unwrap());
            let web = Workload::boot(cluster, "web", &app);
            let certificate = guests.certificate(&ClusterId(id), &web);
            let seat = number % 3 + 1;
            let keys = guests.asked(cluster, seat, "GetAppKey", Some(&json!({"api_version": 1, "vm_config": ""})), &certificate);
            assert_eq!(keys["k256_signature"].as_str().map(str::len), Some(130));
            let chain = guests.asked(cluster, seat, "SignCert", Some(&csr(&web)), &[]);
            assert_eq!(chain["certificate_chain"].as_array().map(Vec::len), Some(3));
            let env = guests.asked(cluster, seat, "GetAppEnvEncryptPubKey", Some(&json!({"app_id": app.app_id})), &[]);
            assert_eq!(env["signature_v1"].as_str().map(str::len), Some(130));
        }
    });
}

fn searched_while_shares_move(cluster: &mut Cluster, needles: &Needles) {
    needles.absent_during("a refresh", &pids_of(cluster), || run(&mut refresh(cluster)).unwrap());
    let epoch = await_epoch_after(cluster, 1);
    lose_share(cluster, 3);
    needles.absent_during("a repair", &pids_of(cluster), || await_epoch_after(cluster, epoch));
    let custodians = needles.absent_during("a backup", &pids_of(cluster), || cluster.proven_custodians(2, 2).unwrap());

    let disk = cluster.destroy(1).unwrap();
    cluster.use_recovery(&cluster.plan_recovery(&disk, &[]).unwrap());
    cluster.start_all().unwrap();
    let request = cluster.dir().join("request");
    run(cluster.recover_submit().unwrap().arg("--request-out").arg(&request)).unwrap();
    let deals: Vec<PathBuf> = custodians.iter().map(|custodian| searched_after_dealing(cluster, custodian, &request, needles)).collect();
    needles.absent_during("a recovery", &pids_of(cluster), || {
        run(cluster.recover_submit().unwrap().args(deals)).unwrap();
        cluster.wait_ready(FORMING).unwrap();
    });
}

/// Searches a custodian's process while a full standard output keeps it from ending. Returns the file with its Deals.
fn searched_after_dealing(cluster: &Cluster, custodian: &Custodian, request: &Path, needles: &Needles) -> PathBuf {
    let (mut full, _unread) = UnixStream::pair().unwrap();
    full.set_nonblocking(true).unwrap();
    while full.write(&[0]).is_ok() {}
    full.set_nonblocking(false).unwrap();
    let (deals, mut command) = (custodian.key.with_extension("deal"), cluster.custodian_command(custodian, "deal").unwrap());
    command.arg(request).args(["--cluster-id", &cluster.cluster_id, "--yes", "--out"]).arg(&deals);
    let mut process = command.stdin(Stdio::null()).stdout(OwnedFd::from(full)).spawn().unwrap();
    soon("the Deals", || deals.metadata().ok().filter(|file| file.len() > 0).ok_or_else(|| "no file".to_owned()));
    if std::fs::File::open(format!("/proc/{}/mem", process.id())).is_ok() {
        let mut with_control = Needles { named: needles.named.clone() };
        with_control.named.insert("cluster id".to_owned(), hex::decode(&cluster.cluster_id).unwrap());
        assert_eq!(with_control.search(&[process.id()]), [(process.id(), "cluster id")], "in a custodian's process");
    } else {
        assert!(std::env::var_os("CI").is_none(), "CI must run as root, to read the memory of a custodian's process");
        println!("skipped: only root may read the memory of a custodian's process");
    }
    process.kill().unwrap();
    process.wait().unwrap();
    deals
}

/// The process ids of all nodes, once they have started.
fn pids_of(cluster: &mut Cluster) -> Vec<u32> {
    cluster.nodes().iter().map(|node| until("the node to listen", FORMING, || node.metrics()).ok().and(node.pid()).unwrap()).collect()
}

/// Byte patterns to look for, by name.
struct Needles {
    named: BTreeMap<String, Vec<u8>>,
}

impl Needles {
    /// Scalars in every form that code may hold them in.
    fn of(roots: &[Root]) -> Self {
        let named = |root: &Root| {
            let name = root.tag.name();
            Self::forms(root).into_iter().map(move |(form, bytes)| (format!("{name}: {form}"), bytes))
        };
        Self { named: roots.iter().flat_map(named).collect() }
    }

    fn forms(root: &Root) -> Vec<(&'static str, Vec<u8>)> {
        let [le, times_256, times_260, times_261] = root.forms;
        let mut be = le;
        be.reverse();
        let base64 = |bytes: &[u8]| base64::engine::general_purpose::STANDARD_NO_PAD.encode(bytes).into_bytes();
        vec![
            ("LE, first half", le[..16].to_vec()),
            ("LE, second half", le[16..].to_vec()),
            ("BE, first half", be[..16].to_vec()),
            ("BE, second half", be[16..].to_vec()),
            ("hex of LE", hex::encode(le).into_bytes()),
            ("hex of BE", hex::encode(be).into_bytes()),
            ("upper hex of LE", hex::encode_upper(le).into_bytes()),
            ("upper hex of BE", hex::encode_upper(be).into_bytes()),
            ("base64 of LE", base64(&le[..30])),
            ("base64 of BE", base64(&be[..30])),
            ("five limbs of 52 bits", limbs(&le, 52, 5)),
            ("nine limbs of 29 bits", limbs(&le, 29, 9)),
            ("Montgomery, 64 bits", times_256.to_vec()),
            ("Montgomery, 52 bits", limbs(&times_260, 52, 5)),
            ("Montgomery, 29 bits", limbs(&times_261, 29, 9)),
            ("Montgomery, LE", times_260.to_vec()),
            ("signed digits of radix 16", radix_16(&le)),
            ("debug text of bytes", format!("{le:?}").trim_matches(['[', ']']).as_bytes().to_vec()),
        ]
    }

    /// Every needle is found in this process, where all of them are: the search works for each.
    fn find_themselves(&self) {
        let found = self.search(&[std::process::id()]);
        assert_eq!(found.len(), self.named.len(), "only {found:?} were found where all are");
    }

    /// Searches again and again while `work` runs, and once after it.
    fn absent_during<T>(&self, what: &str, pids: &[u32], work: impl FnOnce() -> T) -> T {
        let result = std::thread::scope(|scope| {
            // A panic of `work` drops the sender too.
            let (_working, ended) = channel::<()>();
            scope.spawn(move || {
                while ended.try_recv() == Err(TryRecvError::Empty) {
                    assert_eq!(self.search(pids), [], "during {what}");
                }
            });
            work()
        });
        assert_eq!(self.search(pids), [], "after {what}");
        result
    }

    /// Names of what was found, with the process.
    fn search(&self, pids: &[u32]) -> Vec<(u32, &str)> {
        let finders: Vec<(&str, Finder<'_>)> = self.named.iter().map(|(name, bytes)| (name.as_str(), Finder::new(bytes))).collect();
        let mut found = Vec::new();
        for pid in pids {
            let mut here: Vec<&str> = Vec::new();
            for area in writable_areas(*pid) {
                here.extend(finders.iter().filter(|(_, finder)| finder.find(&area).is_some()).map(|(name, _)| *name));
            }
            here.sort_unstable();
            here.dedup();
            found.extend(here.into_iter().map(|name| (*pid, name)));
        }
        found
    }
}

/// `count` limbs of `bits` bits, as 64-bit words (32-bit ones for 29 bits), little-endian.
fn limbs(le: &[u8; 32], bits: usize, count: usize) -> Vec<u8> {
    let bit = |at: usize| u64::from(le.get(at / 8).copied().unwrap_or(0) >> (at % 8) & 1);
    let words = (0..count).map(|limb| (0..bits).map(|at| bit(limb * bits + at) << at).sum::<u64>());
    if bits > 32 {
        words.flat_map(u64::to_le_bytes).collect()
    } else {
        words.flat_map(|word| u32::try_from(word).unwrap().to_le_bytes()).collect()
    }
}

/// Digits in −8..8, least significant first: what a multiplication by a table walks through.
fn radix_16(le: &[u8; 32]) -> Vec<u8> {
    let mut digits: Vec<i8> = le.iter().flat_map(|byte| [byte & 15, byte >> 4]).map(|nibble| i8::try_from(nibble).unwrap()).collect();
    for at in 0..63 {
        let carry = (digits[at] + 8) >> 4;
        digits[at] -= carry << 4;
        digits[at + 1] += carry;
    }
    digits.into_iter().map(i8::cast_unsigned).collect()
}

/// All writable memory of a process, area by area. What vanishes while it is read is left out.
fn writable_areas(pid: u32) -> impl Iterator<Item = Vec<u8>> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let mut memory = std::fs::File::open(format!("/proc/{pid}/mem")).unwrap();
    let ranges: Vec<(u64, u64)> = maps
        .lines()
        .filter(|line| line.split_whitespace().nth(1).is_some_and(|rights| rights.starts_with("rw")))
        .filter_map(|line| {
            let (begin, end) = line.split_whitespace().next()?.split_once('-')?;
            Some((u64::from_str_radix(begin, 16).ok()?, u64::from_str_radix(end, 16).ok()?))
        })
        .collect();
    assert!(ranges.len() > 10, "a process has more writable areas than {}", ranges.len());
    ranges.into_iter().filter_map(move |(begin, end)| {
        let mut area = Vec::new();
        memory.seek(SeekFrom::Start(begin)).ok()?;
        let _ends_where_unmapped = (&mut memory).take(end - begin).read_to_end(&mut area);
        Some(area)
    })
}

/// A root secret, which only this test ever knows.
#[derive(PartialEq, Eq)]
struct Root {
    tag: RootTag,
    public_key: Vec<u8>,
    /// The number, and it times 2^256, 2^260 and 2^261: the forms that arithmetic of 64, 52 and 29 bits a limb works on. Little-endian.
    forms: [[u8; 32]; 4],
}

impl std::fmt::Debug for Root {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Root").field("tag", &self.tag).finish_non_exhaustive()
    }
}

/// Sums of the latest constants of every dealer; `None` until all are there.
fn roots_of(exports: &[PathBuf]) -> Option<Vec<Root>> {
    let texts: Vec<String> = exports.iter().map(std::fs::read_to_string).collect::<Result<_, _>>().ok()?;
    Some(vec![
        root_of::<Ristretto255>(RootTag::Prf, &texts)?,
        root_of::<Edwards25519>(RootTag::Ca, &texts)?,
        root_of::<Secp256k1>(RootTag::Id, &texts)?,
        root_of::<Ristretto255>(RootTag::Enc, &texts)?,
    ])
}

fn root_of<G: Group>(tag: RootTag, exports: &[String]) -> Option<Root> {
    let constant = |text: &String| {
        let whole = text.lines().filter(|_| text.ends_with('\n'));
        let line = whole.filter_map(|line| line.strip_prefix(tag.name())).next_back()?;
        G::decode_scalar(&hex::decode(line.trim()).ok()?.try_into().ok()?)
    };
    let constants: Vec<G::Scalar> = exports.iter().map(constant).collect::<Option<_>>()?;
    let root = constants.into_iter().fold(G::scalar_from_u64(0), |sum, constant| sum + constant);
    let big_endian = G::encode_scalar(&G::scalar_from_u64(1))[31] == 1;
    let times = |bits: usize| {
        let mut bytes = G::encode_scalar(&(0..bits).fold(root, |scalar, _| scalar + scalar));
        if big_endian {
            bytes.reverse();
        }
        bytes
    };
    Some(Root { tag, public_key: G::encode(&G::mul_base(&root)).as_ref().to_vec(), forms: [0, 256, 260, 261].map(times) })
}

fn random() -> [u8; 32] {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).unwrap();
    bytes
}

/// The node built with `insecure-rogue`, which implies `insecure-test-export`; `cargo xtask test` builds it. CI must have it.
pub(crate) fn exporting_node() -> Option<PathBuf> {
    let folder = std::env::var_os("DSTACK_INSECURE_BIN_DIR").map(PathBuf::from);
    let folder = folder.unwrap_or_else(|| Binaries::find().unwrap().folder().parent().unwrap_or(Path::new("/")).join("insecure-test"));
    let program = folder.join("dstack-kms");
    if program.is_file() {
        return Some(program);
    }
    assert!(std::env::var_os("CI").is_none_or(|ci| ci == "false"), "CI has built no {}", program.display());
    println!("skipped: no {}; `cargo xtask test` builds it", program.display());
    None
}
