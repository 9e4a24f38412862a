//! The names under which operators allow a node.
//!
//! Every node has its whole measurement as a name. A machine that boots a disk also has an *image name*, which is known before any boot. It
//! leaves out RTMR0, and PCRs 7 and 12. So it identifies code only if the image takes nothing from boot options, and on TDX nothing from
//! its host's ACPI tables. The image of `dstack deploy` is made so.
//!
//! Source: ADR 0068.

use dstack_protocol::Platform;
use dstack_protocol::genesis::AllowedNode;

use crate::VerifiedIdentity;
use crate::gcp::image_id;

impl VerifiedIdentity {
    /// The names of this node that `is_allowed` accepts, the whole measurement first.
    pub fn allowed_names<F: FnMut(&AllowedNode) -> bool>(&self, is_allowed: F) -> impl Iterator<Item = AllowedNode> + use<F> {
        let platform = self.platform();
        let measurements = [self.measurement().to_vec()].into_iter().chain(self.image_name());
        measurements.map(move |measurement| AllowedNode { platform, measurement }).filter(is_allowed)
    }

    /// The image name, which begins with an [`image_id`] and the compose hash (zero if absent):
    ///
    /// - GCP TDX: the id is of RTMR1 and RTMR2, and the vTPM's PCR2 follows; 96 bytes. There is none unless Google has endorsed the
    ///   firmware. The vTPM signs the hash of any quote, so without PCR2 another OS on the seat's instance could sign for a TD elsewhere.
    /// - TDX: the id is of RTMR1 and RTMR2, and MRTD follows; 112 bytes.
    /// - NitroTPM: the id is of PCR2 and PCR4; 64 bytes.
    #[must_use]
    pub fn image_name(&self) -> Option<Vec<u8>> {
        let (registers, _) = self.measurement().as_chunks::<48>();
        let (id, suffix) = match (self.platform(), registers) {
            (Platform::Tdx, [mrtd, _, rtmr1, rtmr2, ..]) => (image_id(rtmr1, rtmr2), &mrtd[..]),
            (Platform::GcpTdx, [_, _, rtmr1, rtmr2, ..]) if self.firmware_svn().is_some() => {
                let pcr2 = self.measurement().last_chunk::<32>()?;
                (image_id(rtmr1, rtmr2), &pcr2[..])
            }
            (Platform::NitroTpm, [pcr4, ..]) => (image_id(self.drivers.as_ref()?, pcr4), &[][..]),
            _ => return None,
        };
        Some([&id[..], &self.compose_hash().unwrap_or_default(), suffix].concat())
    }
}
