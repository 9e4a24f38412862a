//! Questions to a `DstackKms` contract of any version.
//!
//! Never: pads a hash; lets an app's contract decide which function is called.
//! Source: dstack/on-chain.md §1, §7; dstack/0.6.7.md §12.

use dstack_onchain::abi::{AppBootInfo, Epoch, Kms, KmsWithoutTickets, Request, RequestWithoutTicket, revert_reason};
use dstack_onchain::{Address, SolCall, U256, keccak256};
use dstack_protocol::chain::{Block, Grant};
use dstack_protocol::{AppId, Platform};

use super::client::{Chain, Version};
use super::panel::{Outcome, Panel};
use super::provider::lock;
use crate::answer::{self, About, Authorization, ChainHash, FOR_TICKETS, Verdict};
use crate::error::{AuthorityError, printable};
use crate::query::{Api, ChainView, Operation, Query};

/// The contract at one block.
struct Contract<'a> {
    panel: &'a Panel,
    block: &'a Block,
    address: Address,
    version: Version,
}

impl Chain {
    /// The version is found by a request about no app, so that no app's contract has a say in it.
    fn contract<'a>(&self, panel: &'a Panel, view: &ChainView, block: &'a Block) -> Result<Contract<'a>, AuthorityError> {
        let (key, address) = ((block.hash, view.settings.kms_contract), Address::from(view.settings.kms_contract));
        if let Some(version) = lock(&self.versions).get(&key).copied() {
            return Ok(Contract { panel, block, address, version });
        }
        let has = |call: Vec<u8>| match panel.run(block, Address::ZERO, address, &call)? {
            Outcome::Returned(data) if data.is_empty() => panel.require_contract(block, address).map(|()| false),
            outcome => Ok(outcome != Outcome::Reverted(Vec::new())),
        };
        let version = if has(Kms::authorizeAppCall::default().abi_encode())? {
            Version::Tickets
        } else if has(KmsWithoutTickets::authorizeAppCall::default().abi_encode())? {
            Version::Epochs
        } else {
            Version::Plain
        };
        lock(&self.versions).insert(key, version);
        Ok(Contract { panel, block, address, version })
    }

    pub(crate) fn decide(&self, view: &ChainView, query: &Query, api: Api) -> Result<Verdict, AuthorityError> {
        let panel = self.panel(&view.settings)?;
        let at = |block, query: &Query| self.contract(&panel, view, block)?.decide(query, api);
        let (current, gateway) = at(&view.view.head, query)?;
        if gateway.is_err() || view.settings.grant == Grant::Head {
            return Ok((current, gateway));
        }
        match at(&view.view.settled, &query.clone().for_epochs(query.epochs().or(current))).and_then(|(_, gateway)| gateway) {
            Ok(_) => Ok((current, gateway)),
            Err(error @ AuthorityError::Chain(_)) => Err(error),
            Err(error) => {
                let reason = format!("allowed now, but not yet in the {} block: {error}", view.settings.grant.name());
                Ok((current, Err(AuthorityError::Denied { reason })))
            }
        }
    }

    pub(crate) fn about(&self, view: &ChainView) -> Result<About, AuthorityError> {
        let panel = self.panel(&view.settings)?;
        let contract = self.contract(&panel, view, &view.view.head)?;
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
    pub(crate) fn app_epoch(&self, view: &ChainView, app_id: &AppId) -> Result<u32, AuthorityError> {
        let call = Kms::currentAppEpochCall { app: app_id.0.into() };
        self.panel(&view.settings)?.read(&view.view.head, view.settings.kms_contract.into(), &call)?.map_or(Ok(0), epoch)
    }
}

impl Contract<'_> {
    fn read<C: SolCall>(&self, call: &C) -> Result<Option<C::Return>, AuthorityError> {
        self.panel.read(self.block, self.address, call)
    }

    /// A call that may run an app's contract. Its failure is a denial, so that an app cannot raise the alarm of an outage.
    fn ask<C: SolCall>(&self, call: &C) -> Result<C::Return, AuthorityError> {
        let denied = |reason: String| AuthorityError::Denied { reason: printable(&reason, answer::TEXT_CHARS_MAX) };
        match self.panel.run(self.block, Address::ZERO, self.address, &call.abi_encode())? {
            Outcome::Returned(data) => {
                C::abi_decode_returns(&data).map_err(|_| AuthorityError::Answer { expected: "a result in the ABI of DstackKms" })
            }
            Outcome::Reverted(data) => Err(denied(format!("the contract reverted: {}", revert_reason(&data)))),
            Outcome::Failed => Err(denied("the contract ran out of gas, failed, or answered too much".to_owned())),
        }
    }

    fn gateway(&self) -> Result<String, AuthorityError> {
        answer::gateway(self.read(&Kms::gatewayAppIdCall)?.ok_or(AuthorityError::Answer { expected: "a contract with gatewayAppId()" })?)
    }

    fn decide(&self, query: &Query, api: Api) -> Result<Verdict, AuthorityError> {
        let version = if api == Api::BootAuth { Version::Plain } else { self.version };
        if query.launch_ticket_hash.is_some() && version != Version::Tickets {
            return Err(AuthorityError::Version { needed: FOR_TICKETS, got: "a function that would ignore the ticket".to_owned() });
        }
        let (mut request, is_kms) = (request(query)?, query.operation == Operation::KmsServe);
        // Such a contract may have minimum TCBs for SEV-SNP, which are not read here.
        if self.version == Version::Tickets && Some(query.info.tee_variant) == Platform::SevSnp.tee_variant() {
            "Unknown".clone_into(&mut request.info.tcbStatus);
        }
        let Request { info, operation, requestedAppEpoch, requestedRootEpoch, teeVariant, .. } = request.clone();
        let older = RequestWithoutTicket { info: info.clone(), operation, requestedAppEpoch, requestedRootEpoch, teeVariant };
        let plain = |allowed: bool, reason: &str| Ok((None, if allowed { Ok(self.gateway()?) } else { Err(answer::older_denial(reason)) }));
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
            (Version::Plain, false) => return self.ask(&Kms::isAppAllowedCall { info }).and_then(|it| plain(it.allowed, &it.reason)),
            (Version::Plain, true) => return self.ask(&Kms::isKmsAllowedCall { info }).and_then(|it| plain(it.allowed, &it.reason)),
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
        launchTicketHash: query.launch_ticket_hash.as_deref().map_or(Ok([0; 32]), |hash| whole("launchTicketHash", hash))?.into(),
    })
}
