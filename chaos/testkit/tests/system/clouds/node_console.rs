//! Three ways in which a host makes a kernel print the registers of a running program.
//!
//! The test here shows that each works on the arguments of release 0.2.0. That of the node image applies them to a node with a share.

use std::fs;
use std::path::Path;
use std::time::Duration;

use dstack_processes::{ClusterError, Process, until};

use super::node_image::{await_line, spawn};
use super::{has, sh, skip};

const OLD_ARGUMENTS: &str = "console=ttyS0 loglevel=5 printk.devkmsg=on panic=10 oops=panic sysctl.kernel.sysrq=0 lockdown=confidentiality \
                             module.sig_enforce=1 efi=noruntime random.trust_cpu=on random.trust_bootloader=off";
/// Being idle excuses a stall until the kernel's watchdog has next run, which it does every four seconds.
pub(super) const COMPUTE: &str = "while :; do :; done & sleep 5; echo computing; wait";

/// Linux reports a processor that has not run for 20 seconds.
pub(super) fn pause(home: &Path, qemu: &Process) {
    sh(home, &format!("kill -STOP {0}; sleep 23; kill -CONT {0}", qemu.pid()));
}

pub(super) fn press_the_key(home: &Path) {
    monitor(home, "sendkey alt_r-scroll_lock");
}

/// A fatal machine check, after which the kernel panics.
pub(super) fn break_the_processor(home: &Path) {
    monitor(home, "mce 0 1 0xbd80000000100134 0x5 0 0");
}

fn monitor(home: &Path, command: &str) {
    // The connection stays open until QEMU has answered the next command, and so has carried out this one.
    let answered = "until grep -q 'VM status' answer; do sleep 0.1; done";
    sh(home, &format!(": > answer; {{ echo {command}; echo info status; {answered}; }} | socat - UNIX-CONNECT:monitor > answer"));
}

#[test]
fn a_kernel_with_a_console_shows_its_host_the_registers() {
    let Some(parts) = std::env::var_os("DSTACK_NODE_PARTS") else { return skip("the folder of the node image's parts") };
    if !has(&["qemu-system-x86_64", "socat", "cpio"]) {
        return;
    }
    let (dir, parts) = (tempfile::tempdir().unwrap(), parts.display());
    let home = dir.path();
    fs::write(home.join("init"), format!("#!/busybox sh\n: > /dev/null; sleep() {{ /busybox sleep $1; }}\n{COMPUTE}\n")).unwrap();
    sh(home, &format!("chmod +x init; cp {parts}/ramdisk/bin/busybox .; ls init busybox | cpio --quiet -o -H newc > ramdisk"));
    let machine = "-M q35 -accel tcg -cpu max,-cx16 -m 256 -nodefaults -display none -serial stdio -monitor unix:monitor,server,nowait";
    let boot = format!("-kernel {parts}/vmlinuz -initrd ramdisk -append '{OLD_ARGUMENTS}'");
    let mut qemu = spawn(home, "console", &format!("exec qemu-system-x86_64 {machine} {boot}"));
    await_line(&mut qemu, "computing");
    assert!(!qemu.log_text().contains("RIP"), "{}", qemu.log_text());

    pause(home, &qemu);
    assert!(await_line(&mut qemu, "RAX: ").contains("soft lockup"));
    press_the_key(home);
    // Each report names the hardware once, before the registers.
    until("registers at a key press", Duration::from_secs(120), || {
        let is_shown = qemu.log_text().split("Hardware name").nth(2).is_some_and(|report| report.contains("RAX: "));
        is_shown.then_some(()).ok_or(ClusterError::Unexpected { from: "log".into(), got: qemu.tail() })
    })
    .unwrap();
    break_the_processor(home);
    await_line(&mut qemu, "[Hardware Error]: RIP");
}
