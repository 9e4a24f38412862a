//! Lookup of an app's policy.
//!
//! An app has its own policy or that of the delegation. `apply`, coordinators and share holders all resolve it here. Source: ADR 0024.

use crate::adopt::AdoptBasis;
use crate::codec::Wire as _;
use crate::governance::Object;
use crate::ids::AppId;
use crate::policy::AppPolicy;
use crate::refusal::{Refusal, RefusalCode};
use crate::upgrade::Format;

use super::{APP_BYTES_FOR_NEW_MAX, APP_BYTES_MAX, AppRow, State};

impl AppRow {
    /// Whether keys are released for it: operators registered it, or a guest of it booted under the delegation.
    #[must_use]
    pub fn may_release(&self) -> bool {
        self.adopted.as_ref().is_none_or(|row| row.adopt.basis == AdoptBasis::Booted)
    }
}

impl State {
    /// The row of an app that may be served now.
    ///
    /// # Errors
    /// [`RefusalCode::AppUnknown`], [`RefusalCode::AppRevoked`], [`RefusalCode::DelegationRevoked`].
    pub fn app(&self, app_id: &AppId) -> Result<&AppRow, RefusalCode> {
        let revoked = &self.governance.revoked;
        if revoked.contains(&Object::App(*app_id)) {
            return Err(RefusalCode::AppRevoked);
        }
        let row = self.apps.get(app_id).ok_or(RefusalCode::AppUnknown)?;
        if row.adopted.is_some() && revoked.contains(&Object::Delegation) {
            return Err(RefusalCode::DelegationRevoked);
        }
        Ok(row)
    }

    /// Hash of the policy that applies to an app now: its own or, for an unknown app, that of the delegation.
    ///
    /// # Errors
    /// A [`Refusal`] with a code of [`State::app`].
    pub fn policy_of(&self, app_id: &AppId) -> Result<[u8; 32], Refusal> {
        let delegated = self.delegation.filter(|_| !self.governance.revoked.contains(&Object::Delegation));
        match (self.app(app_id), delegated) {
            (Ok(row), _) => Ok(row.policy_hash),
            (Err(RefusalCode::AppUnknown), Some(delegated)) => Ok(delegated),
            (Err(code), _) => Err(Refusal::new(code, "an app with a policy, not revoked", app_id.to_string())),
        }
    }

    /// Whether the policy of this app, or the delegation that covers it, asks the authority.
    #[must_use]
    pub fn asks_authority(&self, app_id: &AppId) -> bool {
        self.decoded_policy(app_id).is_some_and(|policy| policy.ask_authority)
    }

    /// The policy of this app, or the delegation that covers it.
    #[must_use]
    pub fn decoded_policy(&self, app_id: &AppId) -> Option<AppPolicy> {
        AppPolicy::decode(&self.policies.get(&self.policy_of(app_id).ok()?)?.0).ok()
    }

    /// Whether a node has to adopt an app before it is served on that basis.
    #[must_use]
    pub fn needs_adoption(&self, app_id: &AppId, basis: AdoptBasis) -> bool {
        let revoked = &self.governance.revoked;
        let delegated = self.delegation.is_some() && !revoked.contains(&Object::Delegation) && !revoked.contains(&Object::App(*app_id));
        let known = self.apps.get(app_id).is_some_and(|row| basis == AdoptBasis::Asked || row.may_release());
        delegated && !known
    }

    /// Counts the bytes that the apps take in a snapshot, with their policies, approvals, env keys and signatures. It hashes the pages that
    /// have changed, so it is not done for every command. Older formats have no such count, and no limit.
    pub fn count_app_bytes(&mut self) {
        let Self { apps, policies, signatures, env_keys, governance, rotation, .. } = &*self;
        if self.format >= Format::COMPACT_INTENTS {
            let approved = apps.encoded_bytes() + policies.encoded_bytes() + governance.proofs.encoded_bytes();
            let keys = signatures.encoded_bytes() + env_keys.encoded_bytes() + rotation.env_keys.encoded_bytes();
            self.app_bytes = (approved + keys + governance.versions.encoded_bytes() + rotation.app_epochs.encoded_bytes()) as u64;
        }
    }

    /// Checks that the state has room for more of this app. New apps are refused first, so that known ones still get their signatures.
    ///
    /// # Errors
    /// [`RefusalCode::StateFull`].
    pub fn check_room(&self, app_id: &AppId) -> Result<(), Refusal> {
        let max = if self.apps.contains_key(app_id) { APP_BYTES_MAX } else { APP_BYTES_FOR_NEW_MAX };
        if self.app_bytes >= max {
            return Err(Refusal::new(RefusalCode::StateFull, format!("less than {max} bytes of apps"), self.app_bytes.to_string()));
        }
        Ok(())
    }

    /// Number of apps adopted on that basis.
    #[must_use]
    pub fn adopted(&self, basis: AdoptBasis) -> usize {
        self.apps.values().filter(|row| row.adopted.as_ref().is_some_and(|row| row.adopt.basis == basis)).count()
    }
}
