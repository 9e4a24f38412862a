//! Selection of a device by its configuration string.

use std::path::Path;
use std::sync::Arc;

use crate::nitro_tpm::NitroTpmDevice;
use crate::options::{Kind, Options};
use crate::software::SoftwareDevice;
use crate::tdx::TdxDevice;
use crate::{SharedDevice, TeeError};

/// Opens the device named by `config`: `software:/path/to/socket`, `tdx`, `tdx:ROOT`, `gcp`, `nsm` or `nitro-tpm`. See
/// [`crate::options`] for the full grammar.
///
/// # Errors
/// [`TeeError::UnknownDevice`], [`TeeError::BadOption`], [`TeeError::NotBuilt`], or an error of the device.
pub fn open(config: &str) -> Result<SharedDevice, TeeError> {
    let options = Options::parse(config)?;
    match options.kind {
        Kind::Software => Ok(Arc::new(SoftwareDevice::open(Path::new(&options.root))?)),
        Kind::Tdx | Kind::NitroTpm | Kind::Gcp | Kind::Nsm => open_hardware(config),
    }
}

/// As [`open`], but refuses the software TEE. A program that calls only this function does not link that device's client.
///
/// # Errors
/// As [`open`].
pub fn open_hardware(config: &str) -> Result<SharedDevice, TeeError> {
    let options = Options::parse(config)?;
    match options.kind {
        Kind::Software => Err(TeeError::NotBuilt { config: config.to_owned(), feature: "software-tee" }),
        Kind::Tdx => Ok(Arc::new(TdxDevice::open(&options)?)),
        Kind::NitroTpm => Ok(Arc::new(NitroTpmDevice::open(&options.root)?)),
        #[cfg(feature = "tpm")]
        Kind::Gcp => Ok(Arc::new(crate::tpm::GcpDevice::open(&options)?)),
        #[cfg(not(feature = "tpm"))]
        Kind::Gcp => Err(TeeError::NotBuilt { config: config.to_owned(), feature: "tpm" }),
        #[cfg(feature = "nsm")]
        Kind::Nsm => Ok(Arc::new(crate::nsm::NsmDevice::open(&options.root)?)),
        #[cfg(not(feature = "nsm"))]
        Kind::Nsm => Err(TeeError::NotBuilt { config: config.to_owned(), feature: "nsm" }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_devices_are_refused_by_name() {
        for config in ["", "software:", "sgx", "tdxx", "/run/tee.sock"] {
            let refused = open(config).unwrap_err();
            assert_eq!(refused, TeeError::UnknownDevice { config: config.to_owned() });
            assert!(refused.to_string().contains("\"tdx\""));
        }
    }

    #[test]
    fn an_nsm_that_is_not_there_is_named() {
        let refused = open("nsm:/nonexistent/nsm").unwrap_err();
        let expected = if cfg!(feature = "nsm") {
            TeeError::DeviceFile { path: "/nonexistent/nsm".into(), kind: std::io::ErrorKind::NotFound }
        } else {
            TeeError::NotBuilt { config: "nsm:/nonexistent/nsm".into(), feature: "nsm" }
        };
        assert_eq!(refused, expected);
    }

    #[test]
    fn the_software_tee_is_no_hardware() {
        let refused = open_hardware("software:/run/tee").unwrap_err();
        assert_eq!(refused, TeeError::NotBuilt { config: "software:/run/tee".into(), feature: "software-tee" });
    }

    #[test]
    fn a_missing_socket_is_named() {
        let refused = open("software:/nonexistent/tee.sock").unwrap_err();
        assert_eq!(refused, TeeError::Connect { path: "/nonexistent/tee.sock".into(), kind: std::io::ErrorKind::NotFound });
    }

    #[test]
    fn hardware_that_is_not_there_is_refused_with_what_to_do() {
        let refused = open("tdx:/nonexistent/tsm").unwrap_err();
        assert!(refused.to_string().contains("no configfs-tsm at /nonexistent/tsm"), "{refused}");
    }

    #[cfg(not(feature = "tpm"))]
    #[test]
    fn a_device_of_another_build_is_refused_by_its_feature() {
        let refused = open("gcp").unwrap_err();
        assert_eq!(refused, TeeError::NotBuilt { config: "gcp".to_owned(), feature: "tpm" });
    }
}
