//! The Compute Engine instance that the certificate of an attestation key names.
//!
//! ```text
//! GCEInstanceInfo ::= SEQUENCE { zone UTF8String, projectNumber INTEGER, projectId UTF8String, instanceId INTEGER,
//!     instanceName UTF8String, securityProperties [0] EXPLICIT SEQUENCE { …, isProduction [1] EXPLICIT BOOLEAN OPTIONAL, … } OPTIONAL }
//! ```
//!
//! Source: Google's `go-tpm-tools`, `server/verify.go`; ADR 0045.

use x509_parser::asn1_rs::{Any, Class, FromDer as _, Oid, Sequence, Tag};
use x509_parser::der_parser::oid;

use crate::x509::Path;

static INSTANCE_EXTENSION: Oid<'static> = oid!(1.3.6.1.4.1.11129.2.1.21);

/// A virtual machine on Google Cloud. Both numbers last from its creation to its deletion, on whichever host it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instance {
    /// The number of the project, which is not its textual id.
    pub project_number: u64,
    /// The id that Google assigned. A new instance of the same name has another one.
    pub instance_id: u64,
}

impl Instance {
    /// The instance of a validated attestation key; `None` unless its certificate names exactly one, in Google's production fleet.
    #[must_use]
    pub fn of(path: &Path<'_, '_>) -> Option<Self> {
        Self::parse(path.leaf().get_extension_unique(&INSTANCE_EXTENSION).ok()??.value)
    }

    /// `"gce:" ‖ project_number(8) ‖ instance_id(8)`. No other platform's identity has this length, so Google cannot choose numbers that
    /// equal the identity of a machine elsewhere.
    #[must_use]
    pub fn platform_identity(self) -> Vec<u8> {
        [&b"gce:"[..], &self.project_number.to_be_bytes(), &self.instance_id.to_be_bytes()].concat()
    }

    fn parse(der: &[u8]) -> Option<Self> {
        let ([], info) = Sequence::from_der(der).ok()? else { return None };
        let mut fields = elements(&info.content);
        let project_number = fields.nth(1)?.u64().ok()?;
        let instance_id = fields.nth(1)?.u64().ok()?;
        let (_, properties) = Sequence::from_der(explicit(fields, Tag(0))?).ok()?;
        let (_, is_production) = bool::from_der(explicit(elements(&properties.content), Tag(1))?).ok()?;
        is_production.then_some(Self { project_number, instance_id })
    }
}

/// The elements of a sequence, up to the first malformed one.
fn elements(mut content: &[u8]) -> impl Iterator<Item = Any<'_>> {
    std::iter::from_fn(move || {
        let (rest, element) = Any::from_der(content).ok()?;
        content = rest;
        Some(element)
    })
}

fn explicit<'a>(mut elements: impl Iterator<Item = Any<'a>>, tag: Tag) -> Option<&'a [u8]> {
    elements.find(|element| element.class() == Class::ContextSpecific && element.tag() == tag).map(|element| element.data)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Project 7 and instance 2⁶⁴ − 1.
    const GOOD: &str = "30200c017a0201070c0170020900ffffffffffffffff0c016ea0073005a1030101ff";

    #[test]
    fn only_a_well_formed_production_instance_counts() {
        let parse = |text: &str| Instance::parse(&hex::decode(text).unwrap());
        let instance = parse(GOOD).unwrap();
        assert_eq!(hex::encode(instance.platform_identity()), "6763653a0000000000000007ffffffffffffffff");
        for (defect, good, bad) in [
            ("not in production", "0101ff", "010100"),
            ("another property", "a103", "a203"),
            ("a negative number", "020107", "020187"),
            ("text for a number", "020107", "0c0107"),
            ("more than 64 bits", "020900", "020901"),
            ("trailing bytes", "0101ff", "0101ff00"),
            ("truncated", "0101ff", "0101"),
        ] {
            assert_eq!(parse(&GOOD.replace(good, bad)), None, "{defect}");
        }
    }
}
