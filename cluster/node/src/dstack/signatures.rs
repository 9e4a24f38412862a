//! Port to the threshold signing service.
//!
//! Source: threshold.md §5.

use dstack_actors::combine::OwnRequest;
use dstack_actors::ports::Later;
use dstack_actors::signing::Signing;
use dstack_protocol::Refusal;
use dstack_protocol::sign::SignObject;
use dstack_protocol::state::SignedRow;

/// Gives the root's signature of an object, stored or made now.
pub(crate) trait Signatures: Send + Sync {
    /// `release`: the request by which this node combined the key that the object is about; `None` for what the state itself proves.
    fn sign(&self, object: SignObject, release: Option<OwnRequest>) -> Later<Result<SignedRow, Refusal>>;
}

impl Signatures for Signing {
    fn sign(&self, object: SignObject, release: Option<OwnRequest>) -> Later<Result<SignedRow, Refusal>> {
        let signing = self.clone();
        Box::pin(async move {
            match release {
                Some(request) => signing.sign_released(object, &request).await,
                None => signing.sign(object).await,
            }
        })
    }
}
