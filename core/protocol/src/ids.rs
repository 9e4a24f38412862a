//! Identifiers and tags.
//!
//! Each has its own type, so that two of them cannot be swapped by mistake. Source: threshold.md §0.

use crate::codec::{DecodeError, Reader, Writer};
use crate::enum_names;
use crate::enums::enum_bytes;
use crate::layout::Field;

macro_rules! id_number {
    ($(#[$doc:meta])* $name:ident($int:ty), $read:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize)]
        pub struct $name(pub $int);

        impl $name {
            /// Appends the big-endian number.
            pub fn write(self, w: &mut Writer) {
                w.$read(self.0);
            }
            /// Reads the big-endian number.
            ///
            /// # Errors
            /// [`DecodeError::Truncated`].
            pub fn read(field: &'static str, r: &mut Reader<'_>) -> Result<Self, DecodeError> {
                r.$read(field).map(Self)
            }
        }

        impl Field for $name {
            fn write_field(&self, w: &mut Writer) {
                self.0.write_field(w);
            }
            fn read_field(field: &'static str, r: &mut Reader<'_>) -> Result<Self, DecodeError> {
                Self::read(field, r)
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

macro_rules! id_bytes {
    ($(#[$doc:meta])* $name:ident($len:literal)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; $len]);

        impl $name {
            /// Reads the bytes.
            ///
            /// # Errors
            /// [`DecodeError::Truncated`].
            pub fn read(field: &'static str, r: &mut Reader<'_>) -> Result<Self, DecodeError> {
                r.array(field).map(Self)
            }
            /// Parses lowercase or uppercase hex, with or without `0x`; `None` unless it is exactly the right length.
            #[must_use]
            pub fn from_hex(text: &str) -> Option<Self> {
                let digits = text.strip_prefix("0x").unwrap_or(text);
                let mut out = [0u8; $len];
                hex::decode_to_slice(digits, &mut out).ok()?;
                Some(Self(out))
            }
        }

        impl Field for $name {
            fn write_field(&self, w: &mut Writer) {
                self.0.write_field(w);
            }
            fn read_field(field: &'static str, r: &mut Reader<'_>) -> Result<Self, DecodeError> {
                Self::read(field, r)
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&hex::encode(self.0))
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }
    };
}

id_number!(
    /// Milliseconds since 1970-01-01 UTC.
    UnixMillis(u64), u64
);
id_number!(
    /// Share index and evaluation point of a node, `1 ≤ i < 0x8000`, or of a custodian; never reused for another key.
    NodeIndex(u16), u16
);
id_number!(
    /// A place granted to one platform identity, `1..=n`; also the Raft node id.
    Seat(u16), u16
);
id_number!(
    /// Number of a set of root secrets, from 0.
    Generation(u32), u32
);
id_number!(
    /// Number of a sharing within one generation: 0 before its DKG, 1 after it, and one more after each resharing.
    Epoch(u64), u64
);
id_bytes!(
    /// Permanent identifier of a cluster: the hash of its genesis document.
    ClusterId(32)
);
id_bytes!(
    /// dstack application id.
    AppId(20)
);

impl NodeIndex {
    /// The lowest index of a custodian. Nodes have the indices below it.
    pub const FIRST_CUSTODIAN: Self = Self(0x8000);

    /// Whether this is the index of a custodian instead of a node.
    #[must_use]
    pub fn is_custodian(self) -> bool {
        self >= Self::FIRST_CUSTODIAN
    }
}

impl UnixMillis {
    /// Milliseconds from `earlier` to `self`, 0 when `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// This instant plus `ms`.
    #[must_use]
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

/// Kind of trusted execution environment (threshold.md §1.6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Platform {
    /// Intel TDX.
    Tdx = 1,
    /// Google Cloud TDX with vTPM.
    GcpTdx = 2,
    /// AWS Nitro Enclave.
    Nitro = 3,
    /// AWS NitroTPM instance.
    NitroTpm = 4,
    /// AMD SEV-SNP.
    SevSnp = 5,
    /// Azure TDX with vTPM.
    AzureTdx = 6,
}

enum_names! {
    Platform:
    Tdx => "tdx",
    GcpTdx => "gcp-tdx",
    Nitro => "nitro",
    NitroTpm => "nitro-tpm",
    SevSnp => "sev-snp",
    AzureTdx => "azure-tdx",
}
enum_bytes!(Platform as "platform", else "unknown platform");

impl Platform {
    /// dstack's own name (dstack/kms-api.md §9.2); `None` where it has none.
    #[must_use]
    pub fn tee_variant(self) -> Option<&'static str> {
        match self {
            Self::Tdx => Some("dstack-tdx"),
            Self::GcpTdx => Some("dstack-gcp-tdx"),
            Self::Nitro => Some("dstack-nitro-enclave"),
            Self::NitroTpm => Some("dstack-aws-nitro-tpm"),
            Self::SevSnp => Some("dstack-amd-sev-snp"),
            Self::AzureTdx => None,
        }
    }

    /// Length of `platform_identity` in bytes: PPID, Google Cloud instance, PCR4, module id or chip id.
    #[must_use]
    pub fn identity_bytes(self) -> usize {
        match self {
            Self::Tdx | Self::AzureTdx => 16,
            Self::GcpTdx => 20,
            Self::Nitro | Self::NitroTpm => 48,
            Self::SevSnp => 64,
        }
    }

    /// Whether runtime events are bound to the evidence; where not, `app_id` is a claim (threshold.md §2.2).
    #[must_use]
    pub fn binds_events(self) -> bool {
        !matches!(self, Self::Nitro)
    }

    /// Whether the hardware measures the app as part of the boot image. On other platforms the operating system measures app id and compose
    /// hash, so these are only as trustworthy as the OS image.
    #[must_use]
    pub fn measures_app(self) -> bool {
        matches!(self, Self::Nitro)
    }

    /// Whether the evidence has a sequence of boot events, which distinguishes a booting guest from one that has booted. SEV-SNP binds one
    /// document at launch, and a Nitro Enclave is measured as a whole.
    #[must_use]
    pub fn shows_boot(self) -> bool {
        match self {
            Self::Tdx | Self::GcpTdx | Self::NitroTpm | Self::AzureTdx => true,
            Self::Nitro | Self::SevSnp => false,
        }
    }
}

/// TCB status of a platform: the worst status of its components. The names are Intel's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum TcbStatus {
    /// The platform has no TCB status (Nitro); the name is empty.
    None = 0,
    /// Up to date.
    UpToDate = 1,
    /// Software hardening needed.
    SwHardeningNeeded = 2,
    /// Configuration needed.
    ConfigurationNeeded = 3,
    /// Configuration and software hardening needed.
    ConfigurationAndSwHardeningNeeded = 4,
    /// Out of date.
    OutOfDate = 5,
    /// Out of date, and configuration needed.
    OutOfDateConfigurationNeeded = 6,
    /// Revoked: refused always.
    Revoked = 7,
}

enum_names! {
    TcbStatus:
    None => "",
    UpToDate => "UpToDate",
    SwHardeningNeeded => "SWHardeningNeeded",
    ConfigurationNeeded => "ConfigurationNeeded",
    ConfigurationAndSwHardeningNeeded => "ConfigurationAndSWHardeningNeeded",
    OutOfDate => "OutOfDate",
    OutOfDateConfigurationNeeded => "OutOfDateConfigurationNeeded",
    Revoked => "Revoked",
}
enum_bytes!(TcbStatus as "tcb_status", else "unknown status");

/// One of the root secrets (threshold.md §0).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum RootTag {
    /// Key derivation, ristretto255.
    Prf = 1,
    /// Cluster root CA.
    Ca = 2,
    /// KMS identity, secp256k1.
    Id = 3,
    /// Decryption of sealed files, ristretto255.
    Enc = 4,
}

enum_names! {
    RootTag:
    Prf => "prf",
    Ca => "ca",
    Id => "id",
    Enc => "enc",
}
enum_bytes!(RootTag as "root_tag", else "unknown root");
