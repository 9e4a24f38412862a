//! The current key epochs of a guest. The root epoch is the generation, and only an authority advances an app epoch.
//!
//! Never: decides; every holder checks the chosen epochs itself. Source: dstack/0.6.7.md §4, §5; ADR 0059.

use dstack_actors::ports::read;
use dstack_attest::VerifiedIdentity;
use dstack_policy::boot_ca_generation;
use dstack_protocol::authorization::{KeyEpochs, LaunchTicket};
use dstack_protocol::release::KeyRequest;
use dstack_protocol::state::State;
use dstack_protocol::{AppId, Generation, Refusal};

use super::Dstack;

impl Dstack {
    /// The current epochs of a guest's app. A new root counts once both the operators and the app's authority have moved to it.
    pub(super) async fn current_epochs(
        &self,
        identity: &VerifiedIdentity,
        app_id: AppId,
        ticket: Option<&LaunchTicket>,
        key_requests: &[KeyRequest],
    ) -> Result<KeyEpochs, Refusal> {
        let generation = read(&*self.parts.log, |state| state.generation_of(&app_id))?;
        let of_authority = self.parts.holder.epochs_of_authority(identity, app_id, generation, ticket, key_requests).await?;
        Ok(of_authority
            .map_or(KeyEpochs { root: generation.0, app: 0 }, |epochs| KeyEpochs { root: epochs.root.min(generation.0), ..epochs }))
    }

    /// The generation whose root CA has signed this listener's certificate. Guests compare the two, so answers name no other CA.
    pub(super) fn ca_generation(&self) -> Result<Generation, Refusal> {
        self.parts.listener_status.generation().map_or_else(|| read(&*self.parts.log, State::ca_generation), Ok)
    }

    /// The generation under which a guest gets certificates: that of the root CA which it keeps from its boot, while that serves it.
    pub(super) fn certifying_generation(&self, identity: &VerifiedIdentity, app_id: AppId) -> Result<Generation, Refusal> {
        let presented = self.ca_generation()?;
        read(&*self.parts.log, |state| {
            let known = boot_ca_generation(state, identity).unwrap_or(presented);
            state.check_generation(&app_id, known, 0, identity.has_booted()).map_or_else(|_| state.generation_of(&app_id), |()| known)
        })
    }
}
