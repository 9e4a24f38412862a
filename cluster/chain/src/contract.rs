//! Questions to a `DstackKms` contract of any version.
//!
//! Never: pads a hash; lets an app's contract decide which function is called.
//! Source: dstack/on-chain.md §1, §7; dstack/0.6.7.md §12.

use dstack_authority::answer::{self, About, Authorization, ChainHash, FOR_TICKETS, Verdict};
use dstack_authority::chain::{ChainView, Peer};
use dstack_authority::{Api, AuthorityError, Operation, Query, printable};
use dstack_onchain::abi::{AppBootInfo, Epoch, Kms, KmsWithoutTickets, Request, RequestWithoutTicket, revert_reason};
use dstack_onchain::evm::{Execution, Outcome};
use dstack_onchain::witness::Witness;
use dstack_onchain::{Address, B256, SolCall, U256, keccak256};
use dstack_protocol::chain::{Block, Grant};
use dstack_protocol::{AppId, Platform};

use super::client::Chain;
use super::panel::Panel;
use super::proofs::Session;

/// The functions that a contract has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    /// `isAppAllowed`, up to dstack 0.6.3.
    Plain,
    /// `authorizeApp` of 0.6.4.
    Epochs,
    /// `authorizeApp` from 0.6.5 on.
    Tickets,
}

/// The contract at one block.
struct Contract<'a> {
    session: Session<'a>,
    address: Address,
    version: Version,
    /// The last question about a guest.
    witness: Option<Witness>,
}

impl Chain {
    pub(crate) fn verdict(&self, view: &ChainView, query: &Query, api: Api, peer: Option<Peer<'_>>) -> Result<Verdict, AuthorityError> {
        let AppBootInfo { appId: app, deviceId: device, .. } = request(query)?.info;
        let (panel, mut witnesses) = (self.panel(&view.settings)?, Vec::new());
        let mut at = |block, query: &Query| {
            let mut contract = Contract::new(&panel, view, block, (app, device), peer)?;
            contract.decide(query, api).inspect(|_| witnesses.extend(contract.witness))
        };
        let (current, gateway) = at(&view.view.head, query)?;
        if gateway.is_ok() && view.settings.grant != Grant::Head {
            match at(&view.view.settled, &query.clone().for_epochs(query.epochs().or(current))).and_then(|(_, gateway)| gateway) {
                Ok(_) => {}
                Err(error @ (AuthorityError::Chain(_) | AuthorityError::Proofs { .. })) => return Err(error),
                Err(error) => {
                    let reason = format!("allowed now, but not yet in the {} block: {error}", view.settings.grant.name());
                    return Ok((current, Err(AuthorityError::Denied { reason })));
                }
            }
        }
        if let Some(kept) = self.witnesses.as_ref().filter(|_| gateway.is_ok() && query.operation != Operation::KmsServe) {
            witnesses.into_iter().for_each(|witness| kept.keep(app, witness));
        }
        Ok((current, gateway))
    }

    pub(crate) fn description(&self, view: &ChainView) -> Result<About, AuthorityError> {
        let panel = self.panel(&view.settings)?;
        let mut contract = Contract::new(&panel, view, &view.view.head, Default::default(), None)?;
        let has_epochs = contract.version != Version::Plain;
        // It reverts while no root epoch is registered.
        let root = has_epochs.then(|| contract.read(&Kms::currentRootEpochCall)).transpose()?.flatten();
        Ok(About {
            status: "ok".to_owned(),
            kms_contract_addr: contract.address.to_string(),
            gateway_app_id: contract.gateway()?,
            chain_id: view.settings.chain_id,
            app_implementation: contract.read(&Kms::appImplementationCall)?.unwrap_or_default().to_string(),
            auth_api_info: None,
            root_epoch: root.as_ref().map(|root| epoch(root.epoch)).transpose()?,
            root_epoch_hash: has_epochs.then(|| ChainHash(root.map_or([0; 32], |root| root.hash.0))),
        })
    }

    /// An app that is not registered is at epoch 0.
    pub(crate) fn current_app_epoch(&self, view: &ChainView, app_id: &AppId) -> Result<u32, AuthorityError> {
        let (panel, app) = (self.panel(&view.settings)?, app_id.0.into());
        Contract::new(&panel, view, &view.view.head, (app, B256::ZERO), None)?.read(&Kms::currentAppEpochCall { app })?.map_or(Ok(0), epoch)
    }
}

/// The failure of a contract is a denial, so that an app cannot raise the alarm of an outage.
fn denied(what: &str) -> AuthorityError {
    AuthorityError::Denied { reason: printable(&format!("the contract {what}"), answer::TEXT_CHARS_MAX) }
}

impl<'a> Contract<'a> {
    /// The version is found by a request about no app, so that no app's contract has a say in it.
    fn new(
        panel: &'a Panel,
        view: &ChainView,
        block: &Block,
        guest: (Address, B256),
        peer: Option<Peer<'a>>,
    ) -> Result<Self, AuthorityError> {
        let (mut session, address) = (panel.session_for(block, guest, peer), Address::from(view.settings.kms_contract));
        let probes = [
            (Version::Tickets, session.call(address, &Kms::authorizeAppCall::default())),
            (Version::Epochs, session.call(address, &KmsWithoutTickets::authorizeAppCall::default())),
        ];
        for (version, probe) in probes {
            match session.run(&probe)?.outcome {
                Outcome::Returned(data) if data.is_empty() => panel.require_contract(block, address)?,
                Outcome::Reverted(data) if data.is_empty() => {}
                _ => return Ok(Self { session, address, version, witness: None }),
            }
        }
        Ok(Self { session, address, version: Version::Plain, witness: None })
    }

    /// `None` if the function reverts or returns another type.
    fn read<C: SolCall>(&mut self, call: &C) -> Result<Option<C::Return>, AuthorityError> {
        match self.session.run(&self.session.call(self.address, call))?.outcome {
            Outcome::Returned(data) => Ok(C::abi_decode_returns(&data).ok()),
            Outcome::Reverted(_) => Ok(None),
            Outcome::Failed(what) => Err(denied(&what)),
        }
    }

    fn ask<C: SolCall>(&mut self, call: &C) -> Result<C::Return, AuthorityError> {
        let call = self.session.call(self.address, call);
        let Execution { outcome, proof, .. } = self.session.run(&call)?;
        self.witness = Some(Witness { call, proof });
        match outcome {
            Outcome::Returned(data) => {
                C::abi_decode_returns(&data).map_err(|_| AuthorityError::Answer { expected: "a result in the ABI of DstackKms" })
            }
            Outcome::Reverted(data) => Err(denied(&format!("reverted: {}", revert_reason(&data)))),
            Outcome::Failed(what) => Err(denied(&what)),
        }
    }

    /// The verdict of `isAppAllowed` or `isKmsAllowed`.
    fn plain(&mut self, is_allowed: bool, reason: &str) -> Result<Verdict, AuthorityError> {
        // The app chooses the reason, so none of them stands for a fault of the authority.
        let denial = || AuthorityError::Denied { reason: answer::older_denial(reason).to_string() };
        Ok((None, if is_allowed { Ok(self.gateway()?) } else { Err(denial()) }))
    }

    fn gateway(&mut self) -> Result<String, AuthorityError> {
        answer::gateway(self.read(&Kms::gatewayAppIdCall)?.ok_or(AuthorityError::Answer { expected: "a contract with gatewayAppId()" })?)
    }

    fn decide(&mut self, query: &Query, api: Api) -> Result<Verdict, AuthorityError> {
        let version = if api == Api::BootAuth { Version::Plain } else { self.version };
        if query.launch_ticket_hash().is_some() && version != Version::Tickets {
            return Err(AuthorityError::Version { needed: FOR_TICKETS, got: "a function that would ignore the ticket".to_owned() });
        }
        let (mut request, is_kms) = (request(query)?, query.operation == Operation::KmsServe);
        // Such a contract may have minimum TCBs for SEV-SNP, which are not read here.
        if self.version == Version::Tickets && Some(query.info.tee_variant) == Platform::SevSnp.tee_variant() {
            "Unknown".clone_into(&mut request.info.tcbStatus);
        }
        let Request { info, operation, requestedAppEpoch, requestedRootEpoch, teeVariant, .. } = request.clone();
        let older = RequestWithoutTicket { info: info.clone(), operation, requestedAppEpoch, requestedRootEpoch, teeVariant };
        let result = match (version, is_kms) {
            (Version::Tickets, false) => self.ask(&Kms::authorizeAppCall { request })?,
            (Version::Tickets, true) => self.ask(&Kms::authorizeKmsCall { request })?,
            (Version::Epochs, false) => self.ask(&KmsWithoutTickets::authorizeAppCall { request: older })?,
            (Version::Epochs, true) => self.ask(&KmsWithoutTickets::authorizeKmsCall { request: older })?,
            (Version::Plain, _) if api == Api::Authorize => {
                return Err(AuthorityError::Version {
                    needed: "authorizeApp of dstack 0.6.4 or later",
                    got: "an older contract".to_owned(),
                });
            }
            (Version::Plain, false) => return self.ask(&Kms::isAppAllowedCall { info }).and_then(|it| self.plain(it.allowed, &it.reason)),
            (Version::Plain, true) => return self.ask(&Kms::isKmsAllowedCall { info }).and_then(|it| self.plain(it.allowed, &it.reason)),
        };
        let authorization = Authorization {
            authorized: result.authorized,
            rejection_reason: result.rejectionReason,
            gateway_app_id: result.gatewayAppId,
            current_root_epoch: epoch(result.currentRootEpoch)?,
            current_app_epoch: epoch(result.currentAppEpoch)?,
            current_root_epoch_hash: ChainHash(result.currentRootEpochHash.0),
        };
        authorization.verdict(query)
    }
}

fn epoch(number: U256) -> Result<u32, AuthorityError> {
    u32::try_from(number).map_err(|_| AuthorityError::Denied { reason: "the contract names an epoch above 2^32".to_owned() })
}

fn request(query: &Query) -> Result<Request, AuthorityError> {
    fn whole<const N: usize>(name: &str, text: &str) -> Result<[u8; N], AuthorityError> {
        let denied = || AuthorityError::Denied { reason: format!("{name} must have {N} bytes, got {}", text.len() / 2) };
        hex::decode(text).ok().and_then(|bytes| bytes.try_into().ok()).ok_or_else(denied)
    }
    let info = &query.info;
    if info.os_image_hash.is_empty() {
        let reason = "no OS image hash is known for these boot registers; see `os_images` in section [authority]".to_owned();
        return Err(AuthorityError::Denied { reason });
    }
    let wanted = |number: Option<u32>| Epoch { isSet: number.is_some(), value: U256::from(number.unwrap_or(0)) };
    Ok(Request {
        info: AppBootInfo {
            appId: whole("appId", &info.app_id)?.into(),
            composeHash: whole("composeHash", &info.compose_hash)?.into(),
            instanceId: if info.instance_id.is_empty() { Address::ZERO } else { whole("instanceId", &info.instance_id)?.into() },
            deviceId: whole("deviceId", &info.device_id)?.into(),
            mrAggregated: whole("mrAggregated", &info.mr_aggregated)?.into(),
            mrSystem: whole("mrSystem", &info.mr_system)?.into(),
            osImageHash: whole("osImageHash", &info.os_image_hash)?.into(),
            tcbStatus: info.tcb_status.to_owned(),
            advisoryIds: info.advisory_ids.clone(),
        },
        operation: keccak256(match query.operation {
            Operation::AppGetKey => "app_get_key",
            Operation::AppGetCert => "app_get_cert",
            Operation::KmsServe => "kms_serve",
        }),
        requestedAppEpoch: wanted(query.epochs().map(|epochs| epochs.app)),
        requestedRootEpoch: wanted(query.epochs().map(|epochs| epochs.root)),
        teeVariant: info.tee_variant.to_owned(),
        launchTicketHash: query.launch_ticket_hash().map_or(Ok([0; 32]), |hash| whole("launchTicketHash", hash))?.into(),
    })
}
