//! Verifier for SGX quotes of version 3.
//!
//! These quotes come only from dstack's local key provider. They pass the same checks of chain, CRLs, collateral, signatures and quoting
//! enclave as a TDX quote, without caches. MRENCLAVE and the TCB status are left to the caller's policy.
//!
//! Source: Intel SGX ECDSA Quote Library API, appendix A.

use dstack_protocol::TcbStatus;

use super::{
    chain::{self, PCK_CHAIN, PCK_CRL, RevocationList, parse_all, pck_key},
    pck::PckPlatform,
    quote::{HEADER_BYTES, QUOTE_BYTES_MAX, SignatureData, check_signer},
    signed_json::{SGX_ATTRIBUTE_DEBUG, Tee, VerifiedQeIdentity, VerifiedTcbInfo},
    tcb::enclave_verdict,
    verify::verify_signatures,
};
use crate::{
    AttestError, TdxCollateral, Trace, TrustRoots, pem,
    reader::Reader,
    validity::{ROOT_CRL, Validity},
};

const PART: &str = "sgx quote";
const TEE_TYPE_SGX: u32 = 0;
const BODY_BYTES: usize = 384;

/// An enclave whose quote was verified. Only [`verify_enclave`] makes one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedEnclave {
    mr_enclave: [u8; 32],
    mr_signer: [u8; 32],
    report_data: [u8; 64],
    status: TcbStatus,
    advisory_ids: Vec<String>,
    software_root: bool,
}

impl VerifiedEnclave {
    /// Measurement of the enclave.
    #[must_use]
    pub const fn mr_enclave(&self) -> &[u8; 32] {
        &self.mr_enclave
    }

    /// Measurement of its signer's key.
    #[must_use]
    pub const fn mr_signer(&self) -> &[u8; 32] {
        &self.mr_signer
    }

    /// Data that the enclave bound to the quote.
    #[must_use]
    pub const fn report_data(&self) -> &[u8; 64] {
        &self.report_data
    }

    /// TCB status, to be evaluated by the caller's policy.
    #[must_use]
    pub const fn status(&self) -> TcbStatus {
        self.status
    }

    /// Advisories behind the status.
    #[must_use]
    pub fn advisory_ids(&self) -> &[String] {
        &self.advisory_ids
    }

    /// Whether the chain ends at a software root.
    #[must_use]
    pub const fn software_root(&self) -> bool {
        self.software_root
    }
}

/// Verifies an SGX quote with the SGX collateral of its platform (TCB info `SGX`, QE identity `QE`).
///
/// # Errors
/// As for a TDX quote. A debug enclave and a revoked TCB are refused.
pub fn verify_enclave(bytes: &[u8], collateral: &TdxCollateral, now_ms: u64, roots: &TrustRoots) -> Result<VerifiedEnclave, AttestError> {
    let SgxQuote { signed, report, parts } = SgxQuote::parse(bytes)?;
    let mut validity = Validity::at(now_ms);

    // The PCK certificate must lead to a trusted root, through one CA, and none of the three may be revoked.
    let ders = pem::certificates(parts.pck_chain_pem, PCK_CHAIN)?;
    let pck_chain = parse_all(&ders, PCK_CHAIN)?;
    let root = chain::root_of(&pck_chain, roots, PCK_CHAIN)?;
    let anchor = chain::certificate(root.der(), chain::ROOT)?;
    let path = chain::verify_path(&pck_chain, &anchor, None, PCK_CHAIN, &mut validity)?;
    let [leaf, intermediate] = path else {
        return Err(AttestError::PathLength { chain: PCK_CHAIN, count: path.len() });
    };
    if leaf.is_ca() {
        return Err(AttestError::ChainInvalid { chain: PCK_CHAIN, why: "the leaf is a CA" });
    }
    let root_crl = RevocationList::verify(&collateral.root_ca_crl, &anchor, ROOT_CRL, &mut validity)?;
    let pck_crl = RevocationList::verify(&collateral.pck_crl, intermediate, PCK_CRL, &mut validity)?;
    root_crl.check(&anchor, PCK_CHAIN)?;
    root_crl.check(intermediate, PCK_CHAIN)?;
    pck_crl.check(leaf, PCK_CHAIN)?;

    // The PCK signs the quoting enclave's report, which binds the key that signs the quote.
    verify_signatures(signed, &parts, pck_key(leaf), &Trace::new())?;

    // The collateral must describe this platform and this quoting enclave before its levels count.
    let tcb_info = VerifiedTcbInfo::verify(collateral, &anchor, &root_crl, &mut validity)?;
    let qe_identity = VerifiedQeIdentity::verify(collateral, &anchor, &root_crl, &mut validity)?;
    let platform = PckPlatform::of(leaf, PCK_CHAIN)?;
    tcb_info.check_platform(Tee::Sgx, &platform)?;
    qe_identity.check_enclave(Tee::Sgx, &parts.qe_report)?;
    let tcb = enclave_verdict(tcb_info.parsed(), qe_identity.parsed(), &platform, &parts.qe_report)?;
    if tcb.status == TcbStatus::Revoked {
        return Err(AttestError::TcbStatus { status: tcb.status.name().to_owned() });
    }

    // The host can read the memory of a debug enclave.
    let [flags, ..] = report.attributes;
    if flags & SGX_ATTRIBUTE_DEBUG != 0 {
        return Err(AttestError::Debug);
    }
    Ok(VerifiedEnclave {
        mr_enclave: report.mr_enclave,
        mr_signer: report.mr_signer,
        report_data: report.report_data,
        status: tcb.status,
        advisory_ids: tcb.advisory_ids,
        software_root: root.is_software(),
    })
}

/// A parsed, unverified quote.
struct SgxQuote<'a> {
    /// Header and report, as signed by the attestation key.
    signed: &'a [u8],
    report: EnclaveReport,
    parts: SignatureData<'a>,
}

impl<'a> SgxQuote<'a> {
    /// Checks every length, and refuses trailing bytes.
    fn parse(bytes: &'a [u8]) -> Result<Self, AttestError> {
        if bytes.len() > QUOTE_BYTES_MAX {
            return Err(AttestError::Length { part: PART, length_bytes: bytes.len(), limit_bytes: QUOTE_BYTES_MAX });
        }
        let malformed = |why| AttestError::Malformed { part: PART, why };
        let mut reader = Reader::new(bytes, PART);
        let signed = reader.take(HEADER_BYTES + BODY_BYTES)?;
        let (header, body) = signed.split_at(HEADER_BYTES);

        let mut header = Reader::new(header, PART);
        let version = header.u16()?;
        if version != 3 {
            return Err(AttestError::UnsupportedVersion { part: PART, got: u64::from(version) });
        }
        let key_type = header.u16()?;
        if header.u32()? != TEE_TYPE_SGX {
            return Err(malformed("of another TEE than SGX"));
        }
        check_signer(key_type, &mut header)?;
        let report = EnclaveReport::parse(&mut Reader::new(body, PART))?;

        let size = reader.u32()?;
        if usize::try_from(size) != Ok(reader.remaining()) {
            return Err(malformed("its signature is of another length than it says"));
        }
        let (signature, attestation_key) = (reader.array()?, reader.array()?);
        let parts = SignatureData::parse_certification(signature, attestation_key, &mut reader)?;
        if reader.remaining() == 0 { Ok(Self { signed, report, parts }) } else { Err(malformed("bytes after its end")) }
    }
}

/// The members of the enclave's report that are checked or passed on.
struct EnclaveReport {
    attributes: [u8; 16],
    mr_enclave: [u8; 32],
    mr_signer: [u8; 32],
    report_data: [u8; 64],
}

impl EnclaveReport {
    fn parse(body: &mut Reader<'_>) -> Result<Self, AttestError> {
        body.take(16 + 4 + 28)?; // CPUSVN, MISCSELECT, reserved
        let (attributes, mr_enclave) = (body.array()?, body.array()?);
        body.take(32)?; // reserved
        let mr_signer = body.array()?;
        body.take(96 + 2 + 2 + 60)?; // reserved, ISVPRODID, ISVSVN, reserved
        Ok(Self { attributes, mr_enclave, mr_signer, report_data: body.array()? })
    }
}
