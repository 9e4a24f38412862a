//! The two files of a recovery that travel to and from a custodian: the request and the Deals.
//!
//! Neither contains a secret, and neither needs a trusted channel. Source: threshold.md §7.

use std::path::Path;

use dstack_protocol::ceremony::{Message, MessageKind};
use dstack_protocol::codec::{DecodeError, Reader, Writer};
use dstack_protocol::limits::{COLLATERAL_BYTES_MAX, FRAME_BYTES_MAX};
use dstack_protocol::recovery::RecoveryFile;
use dstack_protocol::state::State;
use dstack_protocol::{RootTag, Wire};

use crate::cluster::folder::{COLLATERAL_FILE, RECOVERY_FILE, ROOT_BYTES_MAX, root_file};
use crate::failure::Failure;
use crate::files;

/// The contents of a recovered genesis folder, and the new nodes' report. Nothing in it is verified yet.
#[derive(Clone)]
pub(super) struct Request {
    /// The nodes' [`dstack_ledger::custodian::extract`], with the genesis document, the open attempt and its Joins.
    pub(super) reported: State,
    /// The bundle that the genesis document names.
    pub(super) collateral: Vec<u8>,
    /// The certificate of each software root that it names.
    pub(super) software_roots: Vec<Vec<u8>>,
    pub(super) recovery: RecoveryFile,
}

impl Wire for Request {
    const BYTES_MAX: usize = RecoveryFile::BYTES_MAX + 2 * FRAME_BYTES_MAX;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-DEALREQ").lp4(&self.reported.to_bytes()).lp4(&self.collateral);
        self.software_roots.iter().fold(w, |w, root| w.lp(root)).value(&self.recovery);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-DEALREQ")?;
        let reported = State::from_bytes(r.lp4("report", FRAME_BYTES_MAX)?)?;
        let collateral = r.lp4("collateral", COLLATERAL_BYTES_MAX)?.to_vec();
        let software_roots =
            r.list("roots", reported.genesis.software_roots.len(), 2, |r| r.lp("root", ROOT_BYTES_MAX).map(<[u8]>::to_vec))?;
        Ok(Self { reported, collateral, software_roots, recovery: RecoveryFile::read(r)? })
    }
}

/// Makes the request from the recovered genesis folder and the nodes' report; `None` unless all holders have joined an open recovery.
pub(crate) fn build(folder: &Path, reported: &State) -> Result<Option<Vec<u8>>, Failure> {
    if reported.attempt.as_ref().is_none_or(|attempt| attempt.ended || !attempt.joins.keys().eq(&attempt.open.holders)) {
        return Ok(None);
    }
    let roots = reported.genesis.software_roots.iter().map(|spki| files::read(&folder.join(root_file(spki)), ROOT_BYTES_MAX));
    let request = Request {
        reported: reported.clone(),
        collateral: files::read(&folder.join(COLLATERAL_FILE), COLLATERAL_BYTES_MAX)?,
        software_roots: roots.collect::<Result<_, _>>()?,
        recovery: load(&folder.join(RECOVERY_FILE), "recover plan")?,
    };
    Ok(Some(request.encode()))
}

/// Two generations have shares at a time, each of all roots.
const DEALS_MAX: usize = 2 * RootTag::ALL.len();

/// One custodian's signed Deals, one for each root of each generation.
pub(super) struct Deals(pub(super) Vec<Message>);

impl Wire for Deals {
    const BYTES_MAX: usize = 32 + DEALS_MAX * Message::BYTES_MAX;
    fn write(&self, w: &mut Writer) {
        self.0.iter().fold(w.label_v1("DKMS-V1-DEALS").count1(self.0.len()), |w, deal| w.value(deal));
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-DEALS")?;
        let count = r.count1("deals", DEALS_MAX)?;
        let deals = r.list("deals", count, 1, Message::read)?;
        let of_one =
            deals.first().is_some_and(|first| deals.iter().all(|deal| (deal.kind, deal.index) == (MessageKind::Deal, first.index)));
        if of_one { Ok(Self(deals)) } else { Err(DecodeError::Field { field: "deals", reason: "not the Deals of one custodian" }) }
    }
}

pub(crate) fn is_request(bytes: &[u8]) -> bool {
    Request::decode(bytes).is_ok()
}

pub(crate) fn read_deals(path: &Path) -> Result<Vec<Message>, Failure> {
    load(path, "custodian deal").map(|Deals(deals)| deals)
}

pub(super) fn load<T: Wire>(path: &Path, made_by: &str) -> Result<T, Failure> {
    T::decode(&files::read(path, T::BYTES_MAX)?)
        .map_err(|error| Failure::wrong(format!("{}: {error}", path.display()), format!("give the file that `dstack {made_by}` wrote")))
}
