//! Self-check of this node's evidence by the cluster's admission rules.
//!
//! The result only advises the operator; the other nodes verify for themselves. Source: dstack/kms-api.md §11; ADR 0026.

use std::sync::Arc;

use dstack_attest::VerifiedIdentity;
use dstack_protocol::{Refusal, RefusalCode};
use dstack_prpc::RpcError;
use dstack_prpc::kms::AttestationInfoResponse;

use super::super::errors::error_of;
use crate::services::Services;

pub(super) struct SelfCheck {
    pub(super) identity: Arc<VerifiedIdentity>,
    /// Why this node would not vouch for another with the same evidence.
    pub(super) refused: Option<Refusal>,
}

impl SelfCheck {
    /// Makes evidence and verifies it.
    pub(super) async fn of(services: &Arc<Services>) -> Result<Self, RpcError> {
        let own = Arc::clone(services);
        let judged = tokio::task::spawn_blocking(move || {
            let evidence = own.member.evidence.evidence([0; 64]).map_err(|reason| internal("evidence of this node's device", reason))?;
            let identity = own.trust.own(&evidence, (own.member.now)())?;
            let refused = own.trust.admissible(own.member.seat, &identity).err();
            Ok(Self { identity, refused })
        });
        let judged = judged.await.map_err(|error| error_of(&internal("a verdict", error.to_string())))?;
        judged.map_err(|refusal| error_of(&refusal))
    }

    /// Upstream's answer to operators who register what runs.
    pub(super) fn info(&self, site_name: &str) -> AttestationInfoResponse {
        let identity = &self.identity;
        AttestationInfoResponse {
            device_id: identity.device_id().to_vec(),
            mr_aggregated: identity.mr_aggregated().to_vec(),
            os_image_hash: identity.os_image_hash().map(Vec::from).unwrap_or_default(),
            tee_variant: identity.platform().tee_variant().unwrap_or_default().to_owned(),
            site_name: site_name.to_owned(),
            // No contract admits a node to the cluster.
            eth_rpc_url: String::new(),
            kms_contract_address: String::new(),
            ppid: identity.device().to_vec(),
        }
    }

    /// The steps by which operators can have this node admitted.
    pub(super) fn remedy(&self) -> Option<String> {
        let refusal = self.refused.as_ref()?;
        let what = match refusal.code {
            RefusalCode::MeasurementNotAllowed => format!(
                "the operators allow this measurement, then call again: dstack policy allow-node --platform {} --measurement {} --genesis FOLDER \
                 --key OPERATOR-KEY",
                self.identity.platform().name(),
                hex::encode(self.identity.measurement()),
            ),
            RefusalCode::PlatformIdentity => {
                "the genesis document grants this seat to another machine: start the node there, or with the seat of this machine"
                    .to_owned()
            }
            code => format!("see dstack explain {}", code.text()),
        };
        Some(format!("{refusal}; {what}"))
    }
}

fn internal(expected: &str, got: String) -> Refusal {
    Refusal::new(RefusalCode::Internal, expected, got)
}
