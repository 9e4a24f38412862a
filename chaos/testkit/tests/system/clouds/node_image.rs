//! The node image under OVMF and swtpm, on a hostile host, as a member of a cluster.
//!
//! QEMU has no TDX. So a script takes the launcher's place in the image, reports what the firmware has logged, relays to an emulated TEE,
//! and starts the real node. `MACHINES=3` boots three images instead of one, which is too slow for every run.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dstack_attest::eventlog::tpm;
use dstack_attest::tpm::Bank;
use dstack_deploy::nodes::{Cloud, Identity};
use dstack_processes::{Binaries, ClusterError, Process, free_port, until, value};
use sha2::{Digest as _, Sha384};

use super::{has, node_console, nodes, sh};

/// The test's own `confine`. The other nodes are on the host's loopback, which the machine reaches as 10.0.2.2.
const WRAPPER: &str = r#"#!/bin/busybox sh
export PATH=/bin
case "$*" in */sbin/dstack-kms*) ;; *) exec /sbin/real-confine "$@" ;; esac
mount -t securityfs security /sys/kernel/security
hexdump -ve '400/1 "%02x" "\n"' /sys/kernel/security/tpm0/binary_bios_measurements | sed 's/^/log=/'
echo "arguments=$(cat /proc/cmdline)"
echo "sees=$(ls -d /sys/firmware/acpi /dev/tpmrm0 /sys/kernel/config/tsm 2> /dev/null | xargs)"
echo "tables=$(dmesg | sed -n 's/.*ACPI: \([A-Z]\{4\}\) 0x.*/\1/p' | xargs)"
echo "year=$(date +%Y)"
echo "consoles=$(cat /proc/consoles)"
echo "drivers=$(ls -d /sys/bus/platform/drivers/i8042 /sys/bus/virtio/drivers/virtio_console /sys/class/input/* 2> /dev/null | xargs)"
echo "data=$(grep ' /data/node ' /proc/mounts | cut -d' ' -f3)"

# Each attempt is made as root, and then with the node's rights.
rights=$(echo "$*" | sed 's/ -- .*//')
attempt() { echo "attempt=$1: $(for as in "" "/sbin/real-confine $rights --"; do $as /bin/sh -c "$2" > /dev/null 2>&1 && echo yes || echo no; done | xargs)"; }
attempt "open the TPM" ': <> /dev/tpmrm0'
attempt "ask for a quote" 'mkdir /sys/kernel/config/tsm/report/a 2>&1 | grep "No such device"'
attempt "change a program" ': >> /etc/lease'
attempt "run a new program" 'cp /etc/lease /run/cluster/$$ && /run/cluster/$$ other'
attempt "read a disk" ': < /dev/nvme0n2'
attempt "read the kernel's log" 'dmesg'
attempt "signal init" 'kill -0 1'
attempt "open a netlink socket" 'ip link'
attempt "make a call outside the list" 'taskset 1 true'
(sleep 2; for name in dstack-kms fuse2fs udhcpc; do
    until pid=$(pidof $name); do sleep 1; done
    echo "rights=$name" $(awk '/^(Uid|CapEff|CapBnd|NoNewPrivs|Seccomp):/ { sub(/^0+/, "", $2); print $2 + 0 }' /proc/$pid/status)
done) &

# QEMU is no TD, so `init` has not checked the clock. Nor can the kernel always calibrate an emulated counter, so a file stands in.
echo jiffies > /run/source
mount --bind /run/source /sys/devices/system/clocksource/clocksource0/current_clocksource
clock() { echo "clock=$(/etc/check-clock | sed 's/.*clock: //')"; }
clock; echo tsc > /run/source; clock
echo "Hypervisor detected: VMware" > /dev/kmsg; clock

(socat -u TCP-LISTEN:9 /dev/null; COMPUTE) &
socat UNIX-LISTEN:/run/tee,fork TCP:10.0.2.100:1 &
for port in PORTS; do socat TCP-LISTEN:$port,fork,nodelay TCP:10.0.2.2:$port,nodelay & done
until [ -e /run/tee ]; do sleep 1; done
exec /sbin/real-confine "$@"
"#;
const PARTS: &str = r#"rm -r parts; cp -r "$DSTACK_NODE_PARTS" parts
mv parts/ramdisk/sbin/confine parts/ramdisk/sbin/real-confine; cp wrapper parts/ramdisk/sbin/confine
cp /usr/bin/socat parts/ramdisk/bin/
for library in $(ldd /usr/bin/socat | grep -o '/[^ ]* (' | cut -d' ' -f1); do install -D $library parts/ramdisk$library; done
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=time -addext subjectAltName=IP:10.0.2.2 -keyout time.key -out time.crt
cp time.crt parts/ramdisk/etc/ssl/certs/ca-certificates.crt"#;
/// Debian 12's QEMU corrupts the flags when it emulates CMPXCHG16B. A TD has no 8259 interrupt controller. The host's clock is years behind.
const QEMU: &str = "exec qemu-system-x86_64 -M q35,pic=off -accel tcg -cpu max,-cx16 -m 1024 -nodefaults -display none -serial stdio -no-reboot \
    -monitor unix:monitor,server,nowait -device virtio-serial-pci \
    -rtc base=2020-01-01 -drive if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd -drive if=pflash,format=raw,file=vars \
    -device nvme,serial=pd -drive if=none,id=boot,format=raw,file=boot.raw -device nvme-ns,drive=boot \
    -drive if=none,id=data,format=raw,file=data.raw -device nvme-ns,drive=data \
    -chardev socket,id=c,path=tpm -tpmdev emulator,id=t,chardev=c -device tpm-tis,tpmdev=t -device virtio-net-pci,netdev=net,romfile= \
    -netdev 'user,id=net,guestfwd=tcp:10.0.2.100:1-cmd:socat - UNIX-CONNECT:tee,hostfwd=tcp:127.0.0.1:PORT-:7001,hostfwd=tcp:127.0.0.1:SIGNAL-:9'";
pub(super) const MRTD: [u8; 48] = [7; 48];

pub(super) fn spawn(dir: &Path, name: &str, script: &str) -> Process {
    let (mut command, path) = (Command::new("sh"), std::env::var_os("PATH").unwrap().display().to_string());
    command.args(["-euc", script]).current_dir(dir).env("PATH", format!("{}:{path}", Binaries::find().unwrap().folder().display()));
    Process::spawn(name, &command, &dir.join(format!("{name}.log"))).unwrap()
}

/// Starts a node as a process in `home`, with the configuration of the image for one's own hosts.
pub(super) fn spawn_node(home: &Path, port: u16) -> Process {
    let local = format!(r#"s,/run/tee,tee,; s,"/etc,"../up,g; s,"/,",; s/0.0.0.0:7001/127.0.0.1:{port}/; s/0.0.0.0:[0-9]*/127.0.0.1:0/"#);
    spawn(home, "node", &format!("sed '{local}' ../up/tdx/node.toml > node.toml; exec dstack-kms --config node.toml"))
}

pub(super) fn await_line(process: &mut Process, text: &str) -> String {
    until(text, Duration::from_secs(400), || {
        process.check_running()?;
        Some(process.log_text())
            .filter(|log| log.contains(text))
            .ok_or(ClusterError::Unexpected { from: "log".into(), got: process.tail() })
    })
    .unwrap()
}

#[test]
fn the_image_boots_as_computed_whatever_its_host_says_and_holds_a_share() {
    let Some(dir) = nodes::workplace().filter(|_| has(&["qemu-system-x86_64", "swtpm", "socat"])) else { return };
    let machines: usize = std::env::var_os("MACHINES").map_or(1, |count| count.to_str().unwrap().parse().unwrap());
    let (dir, dstack) = (dir.path(), Binaries::find().unwrap().path("dstack").unwrap().display().to_string());
    let [nts_port, ports @ ..] = [(); 4].map(|()| free_port().unwrap());
    let signal_ports = ports.map(|_| free_port().unwrap());
    let ntp_port = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let wrapper = WRAPPER.replace("COMPUTE", node_console::COMPUTE);
    fs::write(dir.join("wrapper"), wrapper.replace("PORTS", &ports.map(|port| port.to_string()).join(" "))).unwrap();
    sh(dir, PARTS);
    let server = format!("'port {ntp_port}' 'ntsport {nts_port}' 'bindaddress 127.0.0.1' 'ntsservercert time.crt' 'ntsserverkey time.key'");
    let rest = "'local stratum 1' allow 'cmdport 0' 'bindcmdaddress /' 'pidfile time.pid' 'ntsprocesses 0'";
    let _time = spawn(dir, "time", &format!("exec parts/ramdisk/sbin/chronyd -4 -d -x -U -u $(id -un) {server} {rest}"));

    // The images are for Google Cloud. The other nodes are processes, which stand for hosts of one's own.
    let key = value(&sh(dir, &format!("{dstack} operator keygen --out alice.key")), "public_key").unwrap();
    let roots = dstack_emulator::SoftwareRoots::load(&dir.join("roots")).unwrap();
    let mut text = format!(
        "name = 'kms'\nca_algorithm = 'ed25519'\ntimelock_s = 0\noperators = {{ k = 1, r = 1, keys = ['{key}'] }}\ngcp.project = 'my-project'\n\
         software_roots = ['roots/tdx-root.der', 'root.der']\ntime_servers = ['10.0.2.2:{nts_port}']\nconfig.node.device = 'software:/run/tee'\n"
    );
    for (at, port) in ports.into_iter().enumerate() {
        let (ppid, mrtd) = (hex::encode(roots.platform(&format!("kms-{at}")).ppid), hex::encode(MRTD));
        let own = format!("cloud = 'tdx'\naddress = '127.0.0.1:{port}'\nplatform_identity = '{ppid}'\nmrtd = '{mrtd}'");
        text += &format!("[[node]]\nname = 'kms-{at}'\n{}\n", if at < machines { "zone = 'us-central1-a'" } else { &own });
    }
    fs::write(dir.join("nodes.toml"), text).unwrap();
    sh(dir, &format!("{dstack} deploy nodes.toml --to gcp --parts parts; mkdir up/machines"));
    let identity: Identity = serde_json::from_slice(&fs::read(dir.join("up/identity.json")).unwrap()).unwrap();

    let (mut helpers, mut consoles) = (Vec::new(), Vec::new());
    for (at, port) in ports.into_iter().enumerate() {
        let (home, cloud) = (dir.join(format!("kms-{at}")), if at < machines { Cloud::Gcp } else { Cloud::Tdx });
        fs::create_dir(&home).unwrap();
        let booted = format!("{}{at:096}{}", hex::encode(MRTD), identity.images[&cloud].registers.concat());
        let pcr2 = identity.images[&cloud].vtpm_pcr2.as_ref().map(|pcr2| format!(",pcr2={pcr2}")).unwrap_or_default();
        let spec = format!("kms-{at}=tee,platform={},platform-key=none,booted={booted}{pcr2}", cloud.platform());
        let mut tee = spawn(&home, "tee", &format!("exec dstack-emulator tee --dir ../roots --machine {spec}"));
        let machine = await_line(&mut tee, "ready\n").split_once("identity=").unwrap().1.lines().next().unwrap().to_owned();
        helpers.push(tee);
        if cloud == Cloud::Tdx {
            helpers.push(spawn_node(&home, port));
            continue;
        }
        fs::write(dir.join(format!("up/machines/kms-{at}")), format!("127.0.0.1:{port} {machine}\n")).unwrap();
        // A cloud's disk is larger than the image.
        sh(&home, "cp ../up/gcp/disk.raw boot.raw; truncate -s 10G boot.raw; truncate -s 1G data.raw");
        fs::write(home.join("vars"), with_boot_option("console=ttyS0 rdinit=/bin/busybox -- echo taken over")).unwrap();
        helpers.push(spawn(&home, "tpm", "exec swtpm socket --tpm2 --tpmstate dir=. --ctrl type=unixio,path=tpm"));
        let qemu = QEMU.replace("PORT", &port.to_string()).replace("SIGNAL", &signal_ports[at].to_string());
        let qemu = format!("until [ -e tpm ]; do sleep 0.1; done; {qemu}");
        consoles.push(spawn(&home, "console", &qemu));
    }

    let console = await_line(&mut consoles[0], "waits for `dstack cluster form`");
    let lines = |key: &str| values(&console, key);
    assert!(console.contains("starting Boot0777") && !console.contains("taken over"), "{console}");
    assert!(lines("arguments")[0].ends_with("=off no-kvmclock clocksource=tsc tpm_tis.force=1 tpm_tis.interrupts=0"), "{console}");
    assert_eq!((lines("sees")[0], lines("year")[0] > "2025"), ("/dev/tpmrm0 /sys/kernel/config/tsm", true));
    assert_eq!(lines("tables"), ["RSDP XSDT APIC"]);
    the_log_has_what_was_computed(&hex::decode(lines("log").concat()).unwrap(), &identity);

    sh(dir, &format!("{dstack} cluster form up --key alice.key --yes --collateral bundle.json --timeout 5m"));
    sh(dir, &format!("{dstack} cluster may-stop 2 --genesis up/cluster --wait 2m"));
    await_line(&mut consoles[0], "certificate of the dstack listener installed");
    the_node_is_confined(&await_line(&mut consoles[0], "rights=udhcpc"));
    the_host_sees_no_register(&dir.join("kms-0"), &mut consoles[0], signal_ports[0]);
    assert!(sh(dir, "e2fsck -y kms-0/data.raw > /dev/null || true; debugfs -R ls kms-0/data.raw").contains("handover.bin"));
}

/// What the wrapper has reported under `key`.
fn values<'a>(console: &'a str, key: &str) -> Vec<&'a str> {
    console.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('=')).map(str::trim).collect()
}

fn the_node_is_confined(console: &str) {
    let allowed = ["open the TPM", "ask for a quote"].map(|what| format!("{what}: yes yes"));
    let attempts = values(console, "attempt");
    assert!(
        attempts.len() == 9 && attempts[..2] == allowed && attempts[2..].iter().all(|line| line.ends_with(": yes no")),
        "{attempts:#?}"
    );
    // The user, the effective and the bounding capabilities in hex, no new privileges, and a filter of system calls.
    assert_eq!(values(console, "rights"), ["dstack-kms 100 2 2 1 2", "fuse2fs 101 0 0 1 2", "udhcpc 102 3400 3400 1 2"]);
    assert_eq!(values(console, "data"), ["fuse"]);
    assert_eq!(values(console, "clock"), ["expected the clock source tsc, got jiffies", "", "expected the hypervisor KVM, got VMware"]);
}

/// Ends the machine. A connection to `signal_port` makes it busy.
fn the_host_sees_no_register(home: &Path, qemu: &mut Process, signal_port: u16) {
    sh(home, &format!("echo | socat -u - TCP:127.0.0.1:{signal_port}"));
    await_line(qemu, "computing");
    node_console::pause(home, qemu);
    node_console::press_the_key(home);
    node_console::break_the_processor(home);
    // The kernel reboots ten seconds after its panic, which shows that it has made its report.
    assert!(qemu.wait(Duration::from_secs(200)).unwrap().success());
    let console = qemu.log_text();
    assert_eq!([values(&console, "consoles"), values(&console, "drivers")], [[""]; 2]);
    assert!(!["RIP", "RAX", "Hardware Error", "Kernel panic"].iter().any(|word| console.contains(word)), "{console}");
}

/// A TD's firmware logs into RTMR1 what OVMF logs into PCRs 2 to 6, but with one separator. The kernel logs into PCR 9 or RTMR2.
fn the_log_has_what_was_computed(log: &[u8], identity: &Identity) {
    let (events, image) = (tpm::events(log, Bank::Sha384).unwrap(), &identity.images[&Cloud::Gcp]);
    let is_logged = |pcr: u32, digest: &[u8]| pcr == 4 || ((2..=6).contains(&pcr) && digest != &Sha384::digest([0; 4])[..]);
    let rtmr1 = events.iter().filter(|event| is_logged(event.pcr_index, &event.digest));
    let replayed = rtmr1.clone().fold(vec![0; 48], |register, event| Sha384::digest([register, event.digest.clone()].concat()).to_vec());
    assert_eq!(hex::encode(replayed), image.registers[0]);
    let logged = rtmr1.skip(2).take(3).chain(events.iter().filter(|event| event.pcr_index == 9));
    assert_eq!(Vec::from_iter(logged.map(|event| hex::encode(&event.digest))), image.digests);

    // Google's firmware logs the same three events into PCR 2, after the separator.
    let of_sha256 = tpm::events(log, Bank::Sha256).unwrap();
    let loaded = events.iter().zip(&of_sha256).filter(|(event, _)| image.digests[..3].contains(&hex::encode(&event.digest)));
    let mut pcr2 = vec![0; 32];
    Bank::Sha256.extend(&mut pcr2, &sha2::Sha256::digest([0; 4]));
    loaded.for_each(|(_, event)| Bank::Sha256.extend(&mut pcr2, &event.digest));
    assert_eq!(Some(hex::encode(pcr2)), image.vtpm_pcr2);
}

/// OVMF's variables, in which the next boot is that of the disk's program with `arguments` (UEFI specification, §3.1.3).
fn with_boot_option(arguments: &str) -> Vec<u8> {
    const GLOBAL: &[u8] = b"\x61\xdf\xe4\x8b\xca\x93\xd2\x11\xaa\x0d\x00\xe0\x98\x03\x2b\x8c";
    let wide = |text: &str| Vec::from_iter(text.encode_utf16().chain([0]).flat_map(u16::to_le_bytes));
    let path = [&[4, 4, 48, 0][..], &wide(r"\EFI\BOOT\BOOTX64.EFI"), &[0x7f, 0xff, 4, 0]].concat();
    let option = [&[1, 0, 0, 0, 52, 0][..], &wide("host"), &path, &wide(arguments)].concat();
    let (mut store, mut at) = (fs::read("/usr/share/OVMF/OVMF_VARS_4M.fd").unwrap(), 100);
    for (name, content) in [(wide("Boot0777"), option), (wide("BootNext"), vec![0x77, 7])] {
        let sizes = [&name, &content].map(|bytes| u32::try_from(bytes.len()).unwrap().to_le_bytes()).concat();
        let variable = [&[0xaa, 0x55, 0x3f, 0, 7, 0, 0, 0][..], &[0; 28], &sizes, GLOBAL, &name, &content].concat();
        store[at..at + variable.len()].copy_from_slice(&variable);
        at += variable.len().next_multiple_of(4);
    }
    store
}
