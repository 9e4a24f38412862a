//! Conversions to and from the types of `dcap-qvl`.

use dcap_qvl::{QuoteCollateralV3, TcbStatus as Status};

use crate::TdxCollateral;

pub(super) fn collateral_of(collateral: &TdxCollateral) -> QuoteCollateralV3 {
    QuoteCollateralV3 {
        pck_crl_issuer_chain: collateral.pck_crl_issuer_chain.clone(),
        root_ca_crl: collateral.root_ca_crl.clone(),
        pck_crl: collateral.pck_crl.clone(),
        tcb_info_issuer_chain: collateral.tcb_info_issuer_chain.clone(),
        tcb_info: collateral.tcb_info.clone(),
        tcb_info_signature: collateral.tcb_info_signature.clone(),
        qe_identity_issuer_chain: collateral.qe_identity_issuer_chain.clone(),
        qe_identity: collateral.qe_identity.clone(),
        qe_identity_signature: collateral.qe_identity_signature.clone(),
        // `None`: the chain inside the quote is the one that is verified.
        pck_certificate_chain: None,
    }
}

/// The overall status comes as text.
pub(super) fn status_of(text: &str) -> Option<Status> {
    serde_json::from_value(serde_json::Value::from(text)).ok()
}
