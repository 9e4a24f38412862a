//! The JSON forms of Intel's TCB info and QE identity.
//!
//! A missing, repeated or mistyped member and an unknown status are refused. Unknown members are ignored, because Intel adds some without a
//! new version, and a document is trusted only after its signature was verified.
//!
//! Source: Intel PCS API v4, appendices "TCB Info V3" and "Enclave Identity V2".

use serde::Deserialize;

use super::pck::PckPlatform;
use crate::AttestError;

/// The TCB levels of one platform family.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TcbInfo {
    pub(super) id: String,
    pub(super) version: u8,
    pub(super) issue_date: String,
    pub(super) next_update: String,
    pub(super) fmspc: String,
    pub(super) pce_id: String,
    pub(super) tcb_type: u32,
    pub(super) tcb_evaluation_data_number: u32,
    pub(super) tcb_levels: Vec<TcbLevel<PlatformTcb>>,
    #[serde(default)]
    pub(super) tdx_module: Option<TdxModule>,
    #[serde(default)]
    pub(super) tdx_module_identities: Vec<TdxModuleIdentity>,
}

impl TcbInfo {
    /// The identity of the TDX module that reports `tee_tcb_svn`. The first modules, of version 0, have none.
    pub(super) fn tdx_module_identity(&self, tee_tcb_svn: &[u8; 16]) -> Result<Option<&TdxModuleIdentity>, AttestError> {
        let [_, version, ..] = *tee_tcb_svn;
        if version == 0 {
            return Ok(None);
        }
        let id = format!("TDX_{version:02X}");
        let identity = self.tdx_module_identities.iter().find(|identity| identity.id.eq_ignore_ascii_case(&id));
        identity.map(Some).ok_or(AttestError::NoTcbLevel { part: "tdx module identity" })
    }
}

/// The status of whatever has at least the security versions `tcb`.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TcbLevel<T> {
    pub(super) tcb: T,
    pub(super) tcb_date: String,
    pub(super) tcb_status: Status,
    #[serde(rename = "advisoryIDs", default)]
    pub(super) advisory_ids: Vec<String>,
}

/// Least security versions of a platform. The order of the fields is the order in which Intel's library ranks levels.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct PlatformTcb {
    #[serde(rename = "sgxtcbcomponents")]
    pub(super) sgx_components: Vec<Component>,
    #[serde(rename = "pcesvn")]
    pce_svn: u16,
    #[serde(rename = "tdxtcbcomponents", default)]
    tdx_components: Vec<Component>,
}

impl PlatformTcb {
    /// Whether the platform has at least these versions. An SGX enclave has no `tee_tcb_svn`.
    pub(super) fn is_met_by(&self, pck: &PckPlatform, tee_tcb_svn: Option<&[u8; 16]>) -> Result<bool, AttestError> {
        let is_sgx_met = are_met(&self.sgx_components, &pck.tcb_components, 0)? && pck.pce_svn >= self.pce_svn;
        let is_tdx_met = match tee_tcb_svn {
            None => true,
            Some(svns @ [_, 0, ..]) => are_met(&self.tdx_components, svns, 0)?,
            // The first two bytes describe the module, which its own identity judges.
            Some(svns) => are_met(&self.tdx_components, svns, 2)?,
        };
        Ok(is_sgx_met && is_tdx_met)
    }
}

/// Compares the components from index `first` on.
fn are_met(least: &[Component], svns: &[u8; 16], first: usize) -> Result<bool, AttestError> {
    if least.len() != svns.len() {
        return Err(AttestError::Field { field: "tcb level", why: "not of sixteen components" });
    }
    Ok(least.iter().zip(svns).skip(first).all(|(least, svn)| *svn >= least.svn))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct Component {
    pub(super) svn: u8,
}

/// Least security version of a TDX module (one byte) or of a quoting enclave (two).
#[derive(Debug, Clone, Deserialize)]
pub(super) struct IsvTcb<T> {
    pub(super) isvsvn: T,
}

/// Signer and attributes of TDX modules of version 0, in hex.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TdxModule {
    pub(super) mrsigner: String,
    pub(super) attributes: String,
    pub(super) attributes_mask: String,
}

/// The same for one later version, with its levels.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TdxModuleIdentity {
    id: String,
    pub(super) mrsigner: String,
    pub(super) attributes: String,
    pub(super) attributes_mask: String,
    pub(super) tcb_levels: Vec<TcbLevel<IsvTcb<u8>>>,
}

/// The identity and the TCB levels of a quoting enclave.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct QeIdentity {
    pub(super) id: String,
    pub(super) version: u8,
    pub(super) issue_date: String,
    pub(super) next_update: String,
    pub(super) tcb_evaluation_data_number: u32,
    #[serde(with = "hex")]
    pub(super) miscselect: [u8; 4],
    #[serde(with = "hex")]
    pub(super) miscselect_mask: [u8; 4],
    #[serde(with = "hex")]
    pub(super) attributes: [u8; 16],
    #[serde(with = "hex")]
    pub(super) attributes_mask: [u8; 16],
    #[serde(with = "hex")]
    pub(super) mrsigner: [u8; 32],
    pub(super) isvprodid: u16,
    pub(super) tcb_levels: Vec<TcbLevel<IsvTcb<u16>>>,
}

/// A TCB status as Intel spells it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum Status {
    UpToDate,
    OutOfDateConfigurationNeeded,
    OutOfDate,
    ConfigurationAndSWHardeningNeeded,
    ConfigurationNeeded,
    SWHardeningNeeded,
    Revoked,
    TDRelaunchAdvised,
    TDRelaunchAdvisedConfigurationNeeded,
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDENTITY: &str = r#"{"id":"QE","version":2,"issueDate":"","nextUpdate":"","tcbEvaluationDataNumber":17,"miscselect":"00000000",
        "miscselectMask":"FFFFFFFF","attributes":"11000000000000000000000000000000","attributesMask":"FBFFFFFFFFFFFFFF0000000000000000",
        "mrsigner":"0707070707070707070707070707070707070707070707070707070707070707","isvprodid":2,
        "tcbLevels":[{"tcb":{"isvsvn":4},"tcbDate":"","tcbStatus":"UpToDate"}]}"#;

    #[test]
    fn refuses_members_that_are_missing_repeated_or_of_another_form() {
        let parses = |from, to| serde_json::from_str::<QeIdentity>(&IDENTITY.replace(from, to)).is_ok();
        assert!(parses(r#""version":2"#, r#""version":2,"new":1"#));
        for (from, to) in [
            (r#""isvprodid":2,"#, ""),
            (r#""version":2"#, r#""version":2,"version":2"#),
            (r#""version":2"#, r#""version":256"#),
            (r#""FFFFFFFF""#, r#""FFFFFF""#),
            (r#""FFFFFFFF""#, r#""FFFFFFFFFF""#),
            (r#""FFFFFFFF""#, "[255,255,255,255]"),
            ("UpToDate", "uptodate"),
        ] {
            assert!(!parses(from, to), "{from} as {to}");
        }
    }
}
