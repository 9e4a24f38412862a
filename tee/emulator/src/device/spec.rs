//! The command-line syntax of an emulated machine.
//!
//! `NAME=SOCKET[,platform=tdx|gcp-tdx|nitro][,instance=NAME][,quote=4|5|5.td15][,tcb=up-to-date|out-of-date|revoked][,platform-key=none]
//! [,booted=HEX]`

use std::path::PathBuf;
use std::str::FromStr;

use crate::error::EmulatorError;
use crate::host::Host;
use crate::roots::SoftwareRoots;
use crate::tdx::{PlatformSpec, QuoteFormat};

/// One machine to emulate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineSpec {
    /// Letters, digits, `.`, `_` and `-`. The name and the roots determine the PPID or PCR4.
    pub name: String,
    pub socket: PathBuf,
    pub kind: MachineKind,
    /// The Google Cloud instance that runs on this machine. `platform=gcp-tdx` alone gives it the machine's name.
    pub instance: Option<String>,
    /// Whether it has a key bound to the measurement; plain TDX, GCP and AWS have none.
    pub platform_key: bool,
    /// MRTD and RTMR0 to RTMR2, if a node is to be measured as a booted disk and not as its executable.
    pub booted: Option<[[u8; 48]; 4]>,
    /// PCR2 of the instance's vTPM after that boot.
    pub pcr2: Option<[u8; 32]>,
}

/// Hardware of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineKind {
    Tdx(QuoteFormat, Tcb),
    Nitro,
}

/// The TCB status of a machine under the default collateral.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tcb {
    UpToDate,
    OutOfDate,
    Revoked,
}

impl MachineSpec {
    /// Builds the machine.
    pub fn host(&self, roots: &SoftwareRoots) -> Result<Host, EmulatorError> {
        let host = match self.kind {
            MachineKind::Nitro => Host::nitro(&self.name, roots),
            MachineKind::Tdx(format, tcb) => {
                let platform = roots.platform(&self.name);
                let platform = match tcb {
                    Tcb::UpToDate => platform,
                    Tcb::OutOfDate => PlatformSpec::out_of_date(platform),
                    Tcb::Revoked => PlatformSpec::revoked_tcb(platform),
                };
                Host::tdx_with(&self.name, roots, platform, format)
            }
        };
        let host = host.map(|host| host.booted_as(self.booted));
        match &self.instance {
            Some(instance) => host?.with_instance(instance, roots).map(|host| host.with_pcr2(self.pcr2)),
            None => host.map(|host| if self.platform_key { host } else { host.without_platform_key() }),
        }
    }
}

impl FromStr for MachineSpec {
    type Err = EmulatorError;

    fn from_str(spec: &str) -> Result<Self, EmulatorError> {
        let wrong = |reason: &str| EmulatorError::MachineSpec { spec: spec.to_owned(), reason: reason.to_owned() };
        let (name, rest) = spec.split_once('=').ok_or_else(|| wrong("want NAME=SOCKET"))?;
        let known = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if name.is_empty() || name.len() > 64 || !name.bytes().all(known) {
            return Err(wrong("a name is 1 to 64 letters, digits, '.', '_', '-'"));
        }
        let mut parts = rest.split(',');
        let socket = parts.next().filter(|path| !path.is_empty()).ok_or_else(|| wrong("the socket is missing"))?;
        let (mut nitro, mut format, mut tcb, mut platform_key) = (false, None, None, true);
        let (mut instance, mut booted, mut pcr2) = (None, None, None);
        for part in parts {
            match part {
                "platform=tdx" => nitro = false,
                "platform=gcp-tdx" => instance = instance.or(Some(name)),
                _ if part.starts_with("instance=") => instance = part.strip_prefix("instance="),
                _ if part.starts_with("booted=") => {
                    let registers = booted.insert([[0; 48]; 4]).as_flattened_mut();
                    hex::decode_to_slice(part.trim_start_matches("booted="), registers).map_err(|_| wrong("booted has 384 hex digits"))?;
                }
                _ if part.starts_with("pcr2=") => {
                    hex::decode_to_slice(part.trim_start_matches("pcr2="), pcr2.insert([0; 32]))
                        .map_err(|_| wrong("pcr2 has 64 hex digits"))?;
                }
                "platform=nitro" => nitro = true,
                "quote=4" => format = Some(QuoteFormat::V4),
                "quote=5" => format = Some(QuoteFormat::V5Td10),
                "quote=5.td15" => format = Some(QuoteFormat::V5Td15),
                "tcb=up-to-date" => tcb = Some(Tcb::UpToDate),
                "tcb=out-of-date" => tcb = Some(Tcb::OutOfDate),
                "tcb=revoked" => tcb = Some(Tcb::Revoked),
                "platform-key=none" => platform_key = false,
                _ => {
                    let options = "options: platform=tdx|gcp-tdx|nitro, instance=NAME, quote=4|5|5.td15, \
                                   tcb=up-to-date|out-of-date|revoked, platform-key=none, booted=HEX, pcr2=HEX";
                    return Err(wrong(options));
                }
            }
        }
        let kind = match (nitro, format, tcb) {
            (true, None, None) if instance.is_none() => MachineKind::Nitro,
            (true, ..) => return Err(wrong("instance, quote and tcb are options of TDX")),
            (false, format, tcb) => MachineKind::Tdx(format.unwrap_or(QuoteFormat::V4), tcb.unwrap_or(Tcb::UpToDate)),
        };
        Ok(Self {
            name: name.to_owned(),
            socket: PathBuf::from(socket),
            kind,
            instance: instance.map(str::to_owned),
            platform_key,
            booted,
            pcr2,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_specs() {
        let spec: MachineSpec = "node-1=/run/a.sock".parse().unwrap();
        assert_eq!((spec.name.as_str(), spec.kind), ("node-1", MachineKind::Tdx(QuoteFormat::V4, Tcb::UpToDate)));
        let spec: MachineSpec = "n=a,platform=nitro".parse().unwrap();
        assert_eq!(spec.kind, MachineKind::Nitro);
        assert!(spec.platform_key);
        let spec: MachineSpec = "n=a,platform-key=none".parse().unwrap();
        assert!(!spec.platform_key);
        let spec: MachineSpec = "n=a,quote=5.td15,tcb=out-of-date".parse().unwrap();
        assert_eq!(spec.kind, MachineKind::Tdx(QuoteFormat::V5Td15, Tcb::OutOfDate));
    }

    #[test]
    fn refuses_malformed_specs() {
        for spec in ["", "a", "=b", "a=", "a b=c", "a=b,platform=snp", "a=b,quote=5,platform=nitro", "a=b,", "a=,platform=tdx"] {
            assert!(matches!(spec.parse::<MachineSpec>(), Err(EmulatorError::MachineSpec { .. })), "{spec}");
        }
    }
}
