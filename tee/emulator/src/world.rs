//! A test fixture of software roots, served machines and a verifier that trusts them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dstack_attest::{AttestError, CollateralBundle, TcbPolicy, TrustRoots, VerifiedIdentity, VerifyContext, verify};
use dstack_runtime::clock::{Clock, SystemClock};

use crate::device::{Executables, Serving, serve};
use crate::error::EmulatorError;
use crate::host::Host;
use crate::roots::{SoftwareRoots, public_files};

/// Uses the system clock. Dropping it stops the servers and removes the temporary directory.
pub struct World {
    roots: SoftwareRoots,
    clock: Arc<dyn Clock>,
    executables: Arc<Executables>,
    /// Declared before `dir`, so that the sockets are removed first.
    serving: Vec<Serving>,
    dir: tempfile::TempDir,
}

impl World {
    /// A world with new roots and no machine.
    pub fn new() -> Result<Self, EmulatorError> {
        let clock = Arc::new(SystemClock::new());
        let roots = SoftwareRoots::generate(clock.now())?;
        let dir = tempfile::tempdir().map_err(|error| EmulatorError::file("temporary directory", error))?;
        roots.save(dir.path())?;
        Ok(Self { roots, clock, executables: Arc::default(), serving: Vec::new(), dir })
    }

    /// Serves a TDX machine; see [`World::serve`].
    pub fn tdx(&mut self, name: &str) -> Result<String, EmulatorError> {
        self.serve(Host::tdx(name, &self.roots)?)
    }

    /// Serves a Nitro machine; see [`World::serve`].
    pub fn nitro(&mut self, name: &str) -> Result<String, EmulatorError> {
        self.serve(Host::nitro(name, &self.roots)?)
    }

    /// Serves a machine, and returns its device string `software:<socket>`.
    ///
    /// # Errors
    /// [`EmulatorError::File`] if the socket cannot be created, for example because the name is taken.
    pub fn serve(&mut self, host: Host) -> Result<String, EmulatorError> {
        let path = self.dir.path().join(format!("{}.sock", host.name()));
        let one = serve(host, &path, 0o600, Arc::clone(&self.executables), Arc::clone(&self.clock))
            .map_err(|error| EmulatorError::file(&path, error))?;
        self.serving.push(one);
        Ok(format!("software:{}", path.display()))
    }

    pub fn roots(&self) -> &SoftwareRoots {
        &self.roots
    }

    /// A directory that lives as long as the world, for whatever else a test writes.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Files for configs: TDX root, Nitro root (DER), collateral bundle (JSON), summary (JSON).
    pub fn public_files(&self) -> [PathBuf; 4] {
        public_files(self.dir.path())
    }

    /// Both software roots, and no others.
    pub fn trust_roots(&self) -> Result<TrustRoots, AttestError> {
        let tdx = TrustRoots::none().with_software_root(self.roots.tdx_root_der())?;
        tdx.with_software_root(self.roots.nitro_root_der())
    }

    /// Verifies evidence with the production verifier at the current time.
    pub fn verify(&self, evidence: &[u8]) -> Result<VerifiedIdentity, AttestError> {
        let roots = self.trust_roots()?;
        let collateral = CollateralBundle::parse(self.roots.bundle())?;
        verify(evidence, &VerifyContext { now: self.clock.now(), roots: &roots, collateral: &collateral, tcb: &TcbPolicy::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::Measured;

    #[test]
    fn a_world_serves_what_it_verifies_and_leaves_nothing() {
        let mut world = World::new().unwrap();
        let own = Measured::executable(&std::fs::read(std::env::current_exe().unwrap()).unwrap());
        for (text, expected) in [(world.tdx("a").unwrap(), own.tdx_measurement()), (world.nitro("b").unwrap(), own.nitro_measurement())] {
            let device = dstack_tee::open(&text).unwrap();
            let identity = world.verify(&device.evidence([3; 64]).unwrap()).unwrap();
            assert_eq!(identity.measurement(), expected);
        }
        assert!(matches!(world.tdx("a"), Err(EmulatorError::File { .. })));
        assert!(world.public_files().iter().all(|file| file.exists()));
        let dir = world.dir().to_owned();
        drop(world);
        assert!(!dir.exists());
    }
}
