//! A root `enc` whose secret the test knows, shared among three holders with threshold 2.

use dstack_protocol::file::WrappedKey;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::release::{KeyRequest, PartialPlain};
use dstack_protocol::{Epoch, NodeIndex, RootTag};
use dstack_secret::Secret;
use dstack_threshold::decryption::{VerifiedKey, WrapError};
use dstack_threshold::dkg::PublicSharing;
use dstack_threshold::group::{Group as _, Ristretto255};
use dstack_threshold::share::{RootShare, ShareId};

pub(super) struct Root;

impl Root {
    /// The share of a holder, or the secret for index 0.
    pub(super) fn share(&self, index: u16) -> [u8; 32] {
        let [secret, slope] = [1, 2].map(|byte| Ristretto255::scalar_from_uniform(&[byte; 64]));
        Ristretto255::encode_scalar(&(secret + slope * Ristretto255::scalar_from_u64(index.into())))
    }

    pub(super) fn public_key(&self) -> [u8; 32] {
        self.verification_key(0)
    }

    fn verification_key(&self, index: u16) -> [u8; 32] {
        Ristretto255::encode(&Ristretto255::mul_base(&Ristretto255::decode_scalar(&self.share(index)).unwrap()))
    }

    pub(super) fn partial(&self, index: u16, wrapped: &WrappedKey) -> Result<PartialPlain, WrapError> {
        let id = ShareId { index: NodeIndex(index), generation: wrapped.label.generation, epoch: Epoch(1) };
        let verification_keys = vec![(id.index, self.verification_key(index).to_vec())];
        let sharing = PublicSharing { verification_keys, threshold: 2, transcript: [0; 32], public_key: self.public_key().to_vec() };
        let share = RootShare::new(RootTag::Enc, CaAlgorithm::None, id, &sharing, Secret::take(&mut self.share(index)));
        let Ok(RootShare::Enc(share)) = share else { panic!("no share of root enc") };
        Ok(share.evaluate(&VerifiedKey::verify(wrapped)?, &[0; 64]).into_plain(0, 1, [0; 32]))
    }

    /// What a guest combines from the partials of two holders.
    pub(super) fn wrapping_key(&self, wrapped: &WrappedKey) -> Result<Secret<32>, WrapError> {
        let mut combiner = VerifiedKey::verify(wrapped)?.into_combiner().unwrap();
        combiner.add(&self.partial(1, wrapped)?).unwrap();
        let group = combiner.add(&self.partial(3, wrapped)?).unwrap();
        let output = combiner.combine(&group, 2, None).map_err(|_| WrapError::Ciphertext)?.outputs.remove(0);
        Ok(dstack_threshold::keys::derive(&KeyRequest::for_file(wrapped), &wrapped.label.app_id, &output).unwrap().into_bytes())
    }
}
