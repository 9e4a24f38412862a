//! Signatures and env keys in the replicated state.

use std::collections::{BTreeMap, BTreeSet};

use super::State;
use super::canonical::{Blob, Canonical, state_struct};
use crate::ceremony::Message;
use crate::codec::{DecodeError, Reader, Wire, Writer};
use crate::env::{EnvFormat, EnvKeyId, EnvPubBody};
use crate::governance::{ActionKind, HostsBody, Object};
use crate::ids::{AppId, Generation, NodeIndex, Seat, UnixMillis};
use crate::refusal::{Refusal, RefusalCode};
use crate::sign::{Basis, ServerForm, SignKey, SignObject, host_is_well_formed};

state_struct!(
    /// A recorded signing request. The serial number and validity of a certificate derive from `pos` and `log_time`.
    AskRow {
        /// Leaf number of the first request.
        pos: u64,
        /// Log time when it was applied.
        log_time: UnixMillis,
        /// Author of the first request.
        author: NodeIndex,
        /// The object to sign.
        object: SignObject,
        /// Justification of the request.
        basis: Basis,
        /// Number of requests for the object, including the first.
        attempts: u32,
    }
);
state_struct!(
    /// A completed signing request.
    SignedRow {
        /// The request that the signature answers.
        ask: AskRow,
        /// Leaf number of the command that stored the signature.
        pos: u64,
        /// Root `ca`: the certificate's DER. Root `id`: `r ‖ s ‖ recid`.
        bytes: Blob,
    }
);
state_struct!(
    /// Open requests and the latest signature under one [`SignKey`]. In a snapshot, only the cosigners vouch for its lists.
    #[derive(Default)]
    SignRow {
        /// Open requests by author, so that no node's request can block that of another.
        open: BTreeMap<NodeIndex, AskRow>,
        /// The signature in force. It remains while a newer one is requested.
        signed: Option<SignedRow>,
        /// Log times of the requests that count against a limit (server certificates of the last hour).
        recent: Vec<UnixMillis>,
        /// Seats whose nodes combined the key in force and requested its signature. Two of them pin the key. Their signed requests are in
        /// the log.
        stated: BTreeSet<Seat>,
    }
);
state_struct!(
    /// Env public key of an app.
    EnvRow {
        /// Number of the last attempt.
        attempt: u8,
        /// Its leaf number.
        attempt_pos: u64,
        /// Log time when it began.
        since: UnixMillis,
        /// The node selected to compute the key.
        combiner: NodeIndex,
        /// The message that published the key.
        published: Option<Message>,
    }
);

impl EnvRow {
    /// The key, once published.
    #[must_use]
    pub fn envpub(&self, format: EnvFormat) -> Option<[u8; 32]> {
        EnvPubBody::decode(&self.published.as_ref()?.body).ok().map(|body| match format {
            EnvFormat::Encrypted => body.envpub,
            EnvFormat::Sealed => body.sealed_envpub,
        })
    }

    /// Whether the last attempt still runs at `log_time`: no key yet, and 60 s of log time are not over.
    #[must_use]
    pub fn is_open(&self, log_time: UnixMillis) -> bool {
        self.published.is_none() && log_time.since(self.since) <= crate::limits::ENV_ATTEMPT_MS_MAX
    }
}

impl SignRow {
    /// The open request at leaf `pos`.
    #[must_use]
    pub fn open_at(&self, pos: u64) -> Option<&AskRow> {
        self.open.values().find(|ask| ask.pos == pos)
    }
}

impl State {
    /// The signature of exactly this object.
    #[must_use]
    pub fn signed(&self, object: &SignObject) -> Option<&SignedRow> {
        self.latest_signed(&object.key()).filter(|row| row.ask.object == *object)
    }

    /// The latest signature under `key`.
    #[must_use]
    pub fn latest_signed(&self, key: &SignKey) -> Option<&SignedRow> {
        self.signatures.get(key)?.signed.as_ref()
    }

    /// The open request for exactly this object.
    #[must_use]
    pub fn asked(&self, object: &SignObject) -> Option<&AskRow> {
        self.signatures.get(&object.key())?.open.values().find(|ask| ask.object == *object)
    }

    /// The request under `key` at leaf `pos`, if it is still open. Signers act on no other.
    #[must_use]
    pub fn asked_at(&self, key: &SignKey, pos: u64) -> Option<&AskRow> {
        self.signatures.get(key)?.open_at(pos)
    }

    /// The rows of the nodes' server certificates.
    pub fn server_rows(&self) -> impl Iterator<Item = (&SignKey, &SignRow)> {
        self.signatures.range(SignKey::Server(Generation(0), NodeIndex(0), ServerForm::Attested)..SignKey::Generation(Generation(0)))
    }

    /// Whether `seat` should confirm the signed app key under `key`, because only one other seat has reported it so far.
    #[must_use]
    pub fn needs_confirmation(&self, key: &SignKey, seat: Seat) -> bool {
        let row = self.signatures.get(key).filter(|row| row.stated.len() == 1 && !row.stated.contains(&seat));
        row.is_some_and(|row| row.signed.is_some())
    }

    /// Hosts that the server certificate of a seat's node may name: those that operators set, else those of the seat's grant with the
    /// host of the seat's address.
    #[must_use]
    pub fn hosts_of(&self, seat: Seat) -> BTreeSet<String> {
        let set = self.governance.proofs.get(&Object::Seat(seat)).filter(|proof| proof.action.kind == ActionKind::SetSeatHosts);
        if let Some(Ok(HostsBody(hosts))) = set.map(|proof| HostsBody::decode(&proof.action.body)) {
            return hosts.into_iter().collect();
        }
        let Some(grant) = self.grants().iter().find(|grant| grant.seat == seat) else { return BTreeSet::new() };
        std::iter::once(grant.host()).filter(|host| host_is_well_formed(host)).chain(grant.hosts.iter().cloned()).collect()
    }

    /// Hosts of all seats. No app may get a certificate for one of them.
    #[must_use]
    pub fn kms_hosts(&self) -> BTreeSet<String> {
        self.grants().iter().flat_map(|grant| self.hosts_of(grant.seat)).collect()
    }

    /// The row of an env key.
    #[must_use]
    pub fn env_row(&self, EnvKeyId { generation, app_id, app_epoch }: EnvKeyId) -> Option<&EnvRow> {
        if app_epoch == 0 {
            self.env_keys.get(&(generation, app_id))
        } else {
            self.rotation.env_keys.get(&((generation, app_id), app_epoch))
        }
    }

    /// The rows of all env keys.
    pub fn env_rows(&self) -> impl Iterator<Item = (EnvKeyId, &EnvRow)> {
        let rows =
            self.env_keys.iter().map(|(name, row)| ((*name, 0), row)).chain(self.rotation.env_keys.iter().map(|(name, row)| (*name, row)));
        rows.map(|(((generation, app_id), app_epoch), row)| (EnvKeyId { generation, app_id, app_epoch }, row))
    }

    /// An app's env public key in app epoch 0.
    ///
    /// # Errors
    /// [`RefusalCode::AppUnknown`], or [`RefusalCode::EnvKeyMissing`] with the state of the last attempt.
    pub fn env_key(&self, generation: Generation, app_id: &AppId) -> Result<[u8; 32], Refusal> {
        self.env_key_for(EnvFormat::Encrypted, EnvKeyId { generation, app_id: *app_id, app_epoch: 0 })
    }

    /// The dated object to request a signature for now. The log admits one new date in 60 s, so within that time it is the object of
    /// the last request, which any node may complete.
    ///
    /// # Errors
    /// As [`State::env_key`].
    pub fn dated_env_key(&self, format: EnvFormat, id: EnvKeyId) -> Result<SignObject, Refusal> {
        let (envpub, timestamp_s) = (self.env_key_for(format, id)?, self.log_time.0 / 1000);
        let EnvKeyId { generation, app_id, app_epoch } = id;
        let object = match format {
            EnvFormat::Encrypted => SignObject::EnvKeyAt { generation, app_id, envpub, timestamp_s },
            EnvFormat::Sealed => SignObject::SealedEnvKeyAt { generation, app_id, app_epoch, envpub, timestamp_s },
        };
        Ok(self.recently_dated(&object.key()).cloned().unwrap_or(object))
    }

    /// The object of a request under `key`, open or completed, that is too recent for another date to be requested.
    #[must_use]
    pub fn recently_dated(&self, key: &SignKey) -> Option<&SignObject> {
        let row = self.signatures.get(key)?;
        let mut asks = row.open.values().chain(row.signed.as_ref().map(|signed| &signed.ask));
        asks.find(|ask| self.log_time.since(ask.log_time) < crate::limits::ENV_KEY_AT_EVERY_MS).map(|ask| &ask.object)
    }

    /// An app's public key for environment files of `format`.
    ///
    /// # Errors
    /// As [`State::env_key`].
    pub fn env_key_for(&self, format: EnvFormat, id: EnvKeyId) -> Result<[u8; 32], Refusal> {
        if !self.apps.contains_key(&id.app_id) {
            return Err(Refusal::new(RefusalCode::AppUnknown, "a registered app", id.app_id.to_string()));
        }
        let row = self.env_row(id);
        if let Some(envpub) = row.and_then(|row| row.envpub(format)) {
            return Ok(envpub);
        }
        let got = match row {
            None => "no attempt yet".to_owned(),
            Some(row) if row.is_open(self.log_time) => format!("attempt {} runs at node {}", row.attempt, row.combiner),
            Some(row) => format!("attempt {} ended without a key; node {} was named", row.attempt, row.combiner),
        };
        Err(Refusal::new(RefusalCode::EnvKeyMissing, "a published env key", got).retry_after(5000))
    }
}
