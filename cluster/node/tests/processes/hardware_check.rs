//! Tests of `dstack-kms check-hardware`, on emulated devices and with a stand-in for Intel's service.

use std::process::Command;

use dstack_attest::CollateralBundle;
use dstack_emulator::Measured;
use dstack_emulator::pccs::Pccs;
use dstack_processes::process::outcome;
use dstack_processes::{Cluster, ClusterSpec, MachineKind, value};

use crate::tdx::{Td, can_mount};

const STEPS: [&str; 9] =
    ["device", "evidence", "collateral", "verification", "tcb", "registers", "event_log", "concurrent_quotes", "sealing"];

/// The machines of a cluster whose nodes do not run.
struct Bench {
    cluster: Cluster,
    intel: Pccs,
}

impl Bench {
    fn new(kind: MachineKind) -> Self {
        Self { cluster: Cluster::plan(&ClusterSpec { kind, ..ClusterSpec::prf_only() }).unwrap(), intel: Pccs::start(0).unwrap() }
    }

    fn serve_collateral(&self) {
        self.intel.serve(&CollateralBundle::parse(&std::fs::read(self.cluster.device.collateral()).unwrap()).unwrap());
    }

    fn command(&self, device: &str) -> Command {
        let mut command = Command::new(self.cluster.binaries.path("dstack-kms").unwrap());
        command.args(["check-hardware", device, "--intel", &self.intel.url()]);
        command
    }

    fn trusting(&self, device: &str) -> Command {
        let mut command = self.command(device);
        command.args(self.cluster.device.roots().map(|root| format!("--software-root={}", root.display())));
        command
    }
}

/// The report, which must have these failed steps and no others.
fn report(command: &mut Command, failed: &[&str]) -> String {
    let (status, out, errors) = outcome(command).unwrap();
    let failures = Vec::from_iter(STEPS.into_iter().filter(|step| out.contains(&format!("\n{step}=FAILED"))));
    assert_eq!((status.success(), failures.as_slice()), (failed.is_empty(), failed), "{out}{errors}");
    assert!(!failed.is_empty() || STEPS.iter().all(|step| out.contains(&format!("\n{step}=passed"))), "{out}");
    out
}

#[test]
fn a_working_machine_passes_and_its_report_has_no_key_and_no_identity() {
    for kind in [MachineKind::Tdx, MachineKind::Nitro] {
        let bench = Bench::new(kind);
        bench.serve_collateral();
        let (device, saved) = (bench.cluster.device.text("node-1"), bench.cluster.dir().join("evidence.bin"));
        let out = report(bench.trusting(&device).arg("--save-evidence").arg(&saved), &[]);
        assert_eq!(value(&out, "software_tee").unwrap(), "true");

        // A key, or an identifier of the machine, would be a long run of digits in any encoding.
        let others = out.lines().filter(|line| !line.starts_with("measurement="));
        let longest = others.flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric())).map(str::len).max();
        assert!(longest < Some(20) && !out.contains(bench.cluster.device.identity("node-1").unwrap()), "{out}");
        assert_eq!(value(&out, "evidence_bytes").unwrap(), std::fs::read(saved).unwrap().len().to_string());
    }
}

#[test]
fn each_fault_is_named_by_its_step() {
    let bench = Bench::new(MachineKind::Tdx);
    let device = bench.cluster.device.text("node-1");
    assert!(report(&mut bench.command("tdx:/nonexistent"), &["device"]).contains("no configfs-tsm"));
    assert!(report(&mut bench.trusting(&device), &["collateral", "verification"]).contains("\nsealing=passed"));

    // An emulator must never pass for hardware.
    bench.serve_collateral();
    let out = outcome(&mut bench.command(&device)).unwrap().1;
    assert!(out.contains("\nverification=FAILED") && out.ends_with("result=FAILED\n"), "{out}");
}

#[test]
fn the_driver_for_tdx_passes_on_an_emulated_kernel_interface() {
    if !can_mount() {
        return;
    }
    let bench = Bench::new(MachineKind::Tdx);
    bench.serve_collateral();
    let td = Td::new(&bench.cluster, "machine", &Measured::executable(b"a program"));
    assert_eq!(value(&report(&mut bench.trusting(&td.text()), &[]), "seals").unwrap(), "false");
}
