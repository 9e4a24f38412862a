//! Signing steps that need a share or a pairwise secret.
//!
//! Owns: these steps of FROST and ECDSA, on the share holder's threads.
//! Never: decides what may be signed (the guard does), keeps a run.
//! Source: threshold.md §5.

use actix::Message;
use dstack_guard::{SharingId, SignaturePermit};
use dstack_protocol::{Refusal, RefusalCode, RootTag};
use dstack_threshold::share::CaShare;
use dstack_threshold::sign::dkls::{Dkls23, Pairwise};
use dstack_threshold::sign::ecdsa::{EcdsaError, EcdsaGroup, EcdsaSignature, Outgoing, Rounds, ThresholdEcdsa as _};
use dstack_threshold::sign::frost::{self, FrostError, Nonces};
use dstack_threshold::sign::{RootShare, Run};

use super::pairs::Pairs;
use super::{NAME, ShareHolder, ShareHolderPool, no_share, reading};
use crate::mailbox::of_mailbox;
use crate::pool::Serve;
use crate::ports::random_secret;

/// A signing run in progress, of either group.
pub type EcdsaRun = Box<dyn Rounds<Output = EcdsaSignature> + Send>;

fn of_frost(error: &FrostError) -> Refusal {
    Refusal::new(RefusalCode::SignRun, "a step of a FROST run", error.to_string()).retry_after(100)
}

fn of_ecdsa(error: &EcdsaError) -> Refusal {
    let code = match error {
        EcdsaError::Expelled(_) => RefusalCode::SignerExpelled,
        EcdsaError::NoPair(_) => RefusalCode::NotReady,
        _ => RefusalCode::SignRun,
    };
    Refusal::new(code, "a step of an ECDSA run", error.to_string()).retry_after(100)
}

/// Creates fresh nonces and the commitments to them.
#[derive(Message)]
#[rtype(result = "Result<(Nonces, Vec<u8>), Refusal>")]
struct FrostCommit {
    sharing: SharingId,
    run: Run,
}

impl Serve<FrostCommit> for ShareHolder {
    fn serve(&mut self, message: FrostCommit) -> Result<(Nonces, Vec<u8>), Refusal> {
        let share = self.ca_share(message.sharing)?;
        let CaShare::Ed25519(share) = &*share else { return Err(other_algorithm()) };
        frost::commit(share.engine(), &message.run, random_secret()?).map_err(|error| of_frost(&error))
    }
}

/// Computes a signature share and consumes the nonces.
#[derive(Message)]
#[rtype(result = "Result<Vec<u8>, Refusal>")]
struct FrostShare {
    permit: SignaturePermit,
    nonces: Nonces,
    run: Run,
    package: Vec<u8>,
}

impl Serve<FrostShare> for ShareHolder {
    fn serve(&mut self, message: FrostShare) -> Result<Vec<u8>, Refusal> {
        let share = self.ca_share(message.permit.sharing())?;
        let CaShare::Ed25519(share) = &*share else { return Err(other_algorithm()) };
        frost::sign_share(share.engine(), message.nonces, &message.run, message.permit.content().message(), &message.package)
            .map_err(|error| of_frost(&error))
    }
}

/// Starts this node's part of an ECDSA run over a digest that it computed itself.
#[derive(Message)]
#[rtype(result = "Result<(EcdsaRun, Vec<Outgoing>), Refusal>")]
struct EcdsaBegin {
    permit: SignaturePermit,
    run: Run,
}

impl Serve<EcdsaBegin> for ShareHolder {
    fn serve(&mut self, message: EcdsaBegin) -> Result<(EcdsaRun, Vec<Outgoing>), Refusal> {
        let EcdsaBegin { permit, run } = message;
        let (sharing, digest) = (permit.sharing(), permit.content().digest());
        // Pairs move to a new epoch a moment before the share. A run in between would make both ends discard their pair.
        let is_current = |pairs: &&Pairs| pairs.inst() == sharing.inst;
        match sharing.root {
            RootTag::Prf | RootTag::Enc => Err(other_algorithm()),
            RootTag::Ca => {
                let share = self.ca_share(sharing)?;
                let CaShare::P256(share) = &*share else { return Err(other_algorithm()) };
                let shares = reading(&self.shares);
                let Some(Pairs::Ca(pairs)) = shares.get(&sharing.generation).and_then(|shares| shares.pairs.ca.as_ref()).filter(is_current)
                else {
                    return Err(no_pairs());
                };
                begin(share.engine(), pairs, &run, digest)
            }
            RootTag::Id => {
                let share = reading(&self.shares).get(&sharing.generation).and_then(|shares| shares.id.clone()).ok_or_else(no_share)?;
                check(sharing, share.id())?;
                let shares = reading(&self.shares);
                let Some(Pairs::Id(pairs)) = shares.get(&sharing.generation).and_then(|shares| shares.pairs.id.as_ref()).filter(is_current)
                else {
                    return Err(no_pairs());
                };
                begin(share.engine(), pairs, &run, digest)
            }
        }
    }
}

fn no_pairs() -> Refusal {
    Refusal::new(RefusalCode::NotReady, "secrets with every other holder", "none yet").retry_after(500)
}

fn begin<G>(share: &RootShare<G>, pairs: &Pairwise<G>, run: &Run, digest: [u8; 32]) -> Result<(EcdsaRun, Vec<Outgoing>), Refusal>
where
    G: EcdsaGroup,
    <Dkls23<G> as dstack_threshold::sign::ecdsa::ThresholdEcdsa>::Signing: Send,
{
    let (signing, send) = Dkls23::<G>::sign(share, pairs, run, digest).map_err(|error| of_ecdsa(&error))?;
    Ok((Box::new(signing), send))
}

fn other_algorithm() -> Refusal {
    Refusal::new(RefusalCode::SignRun, "a run of the root's own algorithm", "another")
}

fn check(sharing: SharingId, id: dstack_threshold::share::ShareId) -> Result<(), Refusal> {
    if (id.generation, id.epoch) == (sharing.generation, sharing.epoch) {
        return Ok(());
    }
    let expected = format!("epoch {} of generation {}", sharing.epoch, sharing.generation);
    Err(Refusal::new(RefusalCode::NotReady, expected, format!("a share of epoch {}", id.epoch)).retry_after(500))
}

impl ShareHolder {
    fn ca_share(&self, sharing: SharingId) -> Result<std::sync::Arc<CaShare>, Refusal> {
        let share = reading(&self.shares).get(&sharing.generation).and_then(|shares| shares.ca.clone()).ok_or_else(no_share)?;
        check(sharing, share.id())?;
        Ok(share)
    }
}

impl ShareHolderPool {
    pub(crate) async fn frost_commit(&self, sharing: SharingId, run: Run) -> Result<(Nonces, Vec<u8>), Refusal> {
        let _place = self.gate.enter()?;
        self.pool.send(FrostCommit { sharing, run }).await.map_err(|error| of_mailbox(NAME, error))?
    }

    pub(crate) async fn frost_share(
        &self,
        permit: SignaturePermit,
        nonces: Nonces,
        run: Run,
        package: Vec<u8>,
    ) -> Result<Vec<u8>, Refusal> {
        let _place = self.gate.enter()?;
        self.pool.send(FrostShare { permit, nonces, run, package }).await.map_err(|error| of_mailbox(NAME, error))?
    }

    pub(crate) async fn ecdsa_begin(&self, permit: SignaturePermit, run: Run) -> Result<(EcdsaRun, Vec<Outgoing>), Refusal> {
        let _place = self.gate.enter()?;
        self.pool.send(EcdsaBegin { permit, run }).await.map_err(|error| of_mailbox(NAME, error))?
    }
}
