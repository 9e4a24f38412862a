//! A machine that `up.sh` has made, the two calls to it, and the verification of its evidence.
//!
//! The connection is plain HTTP, so nothing that comes over it is believed. The cloud's own API, through `machines/NAME`, vouches for which
//! machine it must be, and the build vouches for its image.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots, VerifiedIdentity, VerifyContext, verify};
use dstack_collateral::{Endpoint, Http, Intel, LinkHosts, PoolSources, gather, merge, refresh};
use dstack_deploy::nodes::{Cloud, Expected};
use dstack_http::{Client, Config, Destinations, HttpError, Response};
use dstack_protocol::collateral::{MissingCollateral, MissingItem};
use dstack_protocol::forming::{Handover, PATH_GENESIS, PATH_SELF, report_data};
use dstack_protocol::genesis::AllowedNode;
use dstack_protocol::limits::FRAME_BYTES_MAX;
use dstack_protocol::printable::line;
use dstack_protocol::rpc::MEDIA_TYPE;
use dstack_protocol::{Refusal, Wire as _};
use dstack_runtime::clock::{Clock as _, SystemClock};

use crate::cluster::plan;
use crate::failure::Failure;
use crate::waiting::Waiting;
use crate::{args, files};

/// Intel's collateral, two issuers with their revocation lists, and an endorsement, with room to spare.
const FETCHES_MAX: usize = 8;
/// The hosts of Google's issuers, revocation lists and endorsements.
const LINK_HOSTS: [&str; 2] = ["storage.googleapis.com", "pki.goog"];
const DO_NOT_USE: &str = "do not use this machine; compare it with the cloud's console, and make it anew with down.sh and up.sh";

pub(super) struct Machine<'a> {
    pub(super) expected: &'a Expected,
    pub(super) address: String,
    /// A platform identity as a plan takes it, or the id of an EC2 instance.
    identity: String,
    file: PathBuf,
}

/// The unverified answer of a machine that waits for its seat.
pub(super) struct Answer {
    nonce: [u8; 32],
    pub(super) challenge: [u8; 32],
    evidence: Vec<u8>,
}

impl<'a> Machine<'a> {
    pub(super) fn of(folder: &Path, expected: &'a Expected) -> Result<Self, Failure> {
        let file = folder.join("machines").join(&expected.name);
        let fix = format!("run sh {}, which makes the machines and records them", folder.join("up.sh").display());
        let read = || files::read_text(&file, 1024).map_err(|failure| Failure::unable(failure.what(), &fix));
        let text = expected.machine.clone().map_or_else(read, Ok)?;
        let parts = text.trim().split_once(' ').and_then(|(address, identity)| Some((args::address(address).ok()?, identity.to_owned())));
        let (address, identity) = parts.ok_or_else(|| Failure::wrong(format!("{}: want HOST:PORT IDENTITY", file.display()), fix))?;
        Ok(Self { expected, address, identity, file })
    }

    /// The file in which `upgrade.sh` finds the machine's seat.
    pub(super) fn seat_file(&self) -> PathBuf {
        self.file.with_added_extension("seat")
    }

    pub(super) fn name(&self) -> Result<AllowedNode, Failure> {
        let (platform, measurement) = (args::platform(self.expected.cloud.platform()), args::hex_bytes(&self.expected.measurement));
        let name = platform.and_then(|platform| Ok(AllowedNode { platform, measurement: measurement? }));
        name.map_err(|why| Failure::wrong(format!("identity.json: {why}"), "run `dstack deploy` again"))
    }

    /// Whether `platform_identity` is this machine's. A NitroTPM's is the id of its instance, a hyphen, and the number of the TPM.
    pub(super) fn is(&self, platform_identity: &[u8]) -> bool {
        match self.expected.cloud {
            Cloud::Aws => self.identity.starts_with("i-") && platform_identity.starts_with(format!("{}-", self.identity).as_bytes()),
            Cloud::Gcp | Cloud::Tdx => plan::identity(&self.identity).is_ok_and(|own| own == platform_identity),
        }
    }

    /// Asks for evidence. This fails while the machine boots, and once its node runs.
    pub(super) fn ask(&self, nonce: [u8; 32]) -> Result<Answer, Failure> {
        let body = self.body(client().get(&format!("http://{}{PATH_SELF}/{}", self.address, hex::encode(nonce)), None))?;
        let (challenge, evidence) = body.split_first_chunk().ok_or_else(|| self.wrong("answered no evidence"))?;
        Ok(Answer { nonce, challenge: *challenge, evidence: evidence.to_vec() })
    }

    pub(super) fn hand_over(&self, handover: &Handover) -> Result<(), Failure> {
        self.body(client().post(&format!("http://{}{PATH_GENESIS}", self.address), MEDIA_TYPE, None, &handover.encode())).map(drop)
    }

    fn body(&self, response: Result<Response, HttpError>) -> Result<Vec<u8>, Failure> {
        let who = format!("{} at {}", self.expected.name, self.address);
        let hint = "up.sh shows how to read its log; port 7001 must be open, and the node starts only once its time servers answer";
        let silent = |why: String| Failure::unable(format!("{who}: {}", line(&why)), hint);
        let response = response.map_err(|error| silent(error.to_string()))?;
        let (status, body) = (response.status(), response.read_body(FRAME_BYTES_MAX as u64).map_err(|error| silent(error.to_string()))?);
        match Refusal::decode(&body) {
            _ if status == 200 => Ok(body),
            Ok(refusal) => Err(Failure::refused(&who, &refusal)),
            Err(_) => Err(silent(format!("HTTP status {status}"))),
        }
    }

    fn wrong(&self, what: &str) -> Failure {
        Failure::wrong(format!("{} at {} {}", self.expected.name, self.address, line(what)), DO_NOT_USE)
    }
}

fn client() -> Client {
    Client::new(Config {
        user_agent: "dstack",
        roots: &[],
        destinations: Destinations::Any,
        resolve_timeout: Some(Duration::from_secs(10)),
        connect_timeout: Duration::from_secs(5),
        read_timeout: None,
        total_timeout: Duration::from_secs(30),
    })
}

/// Verifies machines, and gathers the collateral that this takes.
pub(super) struct Verifier {
    pub(super) roots: TrustRoots,
    pub(super) tcb: TcbPolicy,
    pub(super) collateral: CollateralBundle,
    /// Intel's service or its caches. If there is none, nothing is fetched.
    pub(super) intel: Vec<Endpoint>,
}

impl Verifier {
    /// The identity in `answer`, if it is fresh, and of the expected machine and image.
    pub(super) fn verify(&mut self, machine: &Machine<'_>, answer: &Answer) -> Result<VerifiedIdentity, Failure> {
        let (name, mut fetches) = (machine.name()?, 0);
        let identity = loop {
            let context = VerifyContext { now: SystemClock::new().now(), roots: &self.roots, collateral: &self.collateral, tcb: &self.tcb };
            let verified = verify(&answer.evidence, &context);
            match verified.as_ref().map_or_else(|error| error.missing_collateral(), VerifiedIdentity::missing_endorsement) {
                Some(item) if fetches < FETCHES_MAX && !self.intel.is_empty() => self.fetch(Some(item))?,
                _ => break verified,
            }
            fetches += 1;
        };
        let identity = identity.map_err(|error| {
            Failure::wrong(machine.wrong(&format!("has evidence that does not verify: {error}")).what(), error.explain().fix)
        })?;
        if identity.require_report_data(&report_data(&answer.nonce, &answer.challenge)).is_err() {
            return Err(machine.wrong("has evidence that was made for another call"));
        }
        if identity.platform() != name.platform || !machine.is(identity.platform_identity()) {
            let (platform, got) = (identity.platform().name(), hex::encode(identity.platform_identity()));
            return Err(machine.wrong(&format!("is another machine: expected {}, got {platform} {got}", machine.identity)));
        }
        match identity.image_name() {
            Some(got) if got == name.measurement => Ok(identity),
            Some(got) => Err(machine.wrong(&format!(
                "runs another image or configuration: expected {}, got {}, whose registers are {}",
                machine.expected.measurement,
                hex::encode(got),
                hex::encode(identity.measurement())
            ))),
            None => Err(Failure::wrong(
                machine.wrong("runs a firmware without an endorsement by Google in the collateral").what(),
                format!(
                    "add it with `dstack collateral first --mrtd {}`",
                    hex::encode(identity.measurement().get(..48).unwrap_or_default())
                ),
            )),
        }
    }

    /// Fetches what is `missing`, or else renews all.
    pub(super) fn fetch(&mut self, missing: Option<MissingItem>) -> Result<(), Failure> {
        let (now, mut waiting, is_renewal) = (SystemClock::new().now(), Waiting::new(), missing.is_none());
        waiting.on("collateral from the vendors");
        let unable =
            |why: String| Failure::unable(format!("no collateral: {}", line(&why)), "try again, or bring a bundle with --collateral");
        let fmspc =
            BTreeSet::from_iter(missing.iter().filter_map(|item| if let MissingItem::Tdx(fmspc) = item { Some(*fmspc) } else { None }));
        let intel = Vec::from_iter(self.intel.iter().map(|endpoint| Intel::new(Http::default(), endpoint.clone())));
        let refreshed = refresh(&self.collateral, &fmspc, &intel, &self.roots, now).map_err(|error| unable(error.to_string()))?;
        let hosts = LinkHosts::new(&LINK_HOSTS.map(str::to_owned)).map_err(|error| unable(error.to_string()))?;
        let (base, sources) =
            (refreshed.bundle.as_ref().unwrap_or(&self.collateral), PoolSources { kds: Vec::new(), http: Http::default(), hosts });
        let gathered = gather(base.x509(), &MissingCollateral(missing.into_iter().collect()), is_renewal, &sources, &self.roots, now);
        let merged = merge(base, Default::default(), &gathered.pool, now).map_err(|error| unable(error.to_string()))?;
        match refreshed.failures.iter().chain(&gathered.failures).next() {
            Some(failure) if !is_renewal && merged.id() == self.collateral.id() => return Err(unable(failure.to_string())),
            _ => self.collateral = merged,
        }
        Ok(())
    }
}
