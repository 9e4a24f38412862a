//! The node image under OVMF and swtpm, on a hostile host, as a member of a cluster.
//!
//! QEMU has no TDX. So a script takes the node's place in the image, reports what the firmware has logged, relays to an emulated TEE, and
//! starts the real node. `MACHINES=3` boots three images instead of one, which is too slow for every run.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dstack_attest::eventlog::tpm;
use dstack_attest::tpm::Bank;
use dstack_deploy::nodes::{Cloud, Identity};
use dstack_processes::{Binaries, ClusterError, Process, free_port, until, value};
use sha2::{Digest as _, Sha384};

use super::{has, nodes, sh};

/// The test's own `dstack-kms`. The other nodes are on the host's loopback, which the machine reaches as 10.0.2.2.
const WRAPPER: &str = r#"#!/bin/busybox sh
export PATH=/bin
mount -t securityfs security /sys/kernel/security
hexdump -ve '400/1 "%02x" "\n"' /sys/kernel/security/tpm0/binary_bios_measurements | sed 's/^/log=/'
echo "arguments=$(cat /proc/cmdline)"
echo "sees=$(ls -d /sys/firmware/acpi /dev/tpmrm0 /sys/kernel/config/tsm 2> /dev/null | xargs)"
echo "tables=$(dmesg | sed -n 's/.*ACPI: \([A-Z]\{4\}\) 0x.*/\1/p' | xargs)"
echo "year=$(date +%Y)"
socat UNIX-LISTEN:/run/tee,fork TCP:10.0.2.100:1 &
for port in PORTS; do socat TCP-LISTEN:$port,fork,nodelay TCP:10.0.2.2:$port,nodelay & done
until [ -e /run/tee ]; do sleep 1; done
exec /sbin/node "$@"
"#;
const PARTS: &str = r#"rm -r parts; cp -r "$DSTACK_NODE_PARTS" parts; mv parts/ramdisk/sbin/dstack-kms parts/ramdisk/sbin/node; cp wrapper parts/ramdisk/sbin/dstack-kms
cp /usr/bin/socat parts/ramdisk/bin/
for library in $(ldd /usr/bin/socat | grep -o '/[^ ]* (' | cut -d' ' -f1); do install -D $library parts/ramdisk$library; done
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=time -addext subjectAltName=IP:10.0.2.2 -keyout time.key -out time.crt
cp time.crt parts/ramdisk/etc/ssl/certs/ca-certificates.crt"#;
/// Debian 12's QEMU corrupts the flags when it emulates CMPXCHG16B. A TD has no 8259 interrupt controller. The host's clock is years behind.
const QEMU: &str = "exec qemu-system-x86_64 -M q35,pic=off -accel tcg -cpu max,-cx16 -m 1024 -nodefaults -display none -serial stdio -no-reboot \
    -rtc base=2020-01-01 -drive if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd -drive if=pflash,format=raw,file=vars \
    -device nvme,serial=pd -drive if=none,id=boot,format=raw,file=boot.raw -device nvme-ns,drive=boot \
    -drive if=none,id=data,format=raw,file=data.raw -device nvme-ns,drive=data \
    -chardev socket,id=c,path=tpm -tpmdev emulator,id=t,chardev=c -device tpm-tis,tpmdev=t -device virtio-net-pci,netdev=net,romfile= \
    -netdev 'user,id=net,guestfwd=tcp:10.0.2.100:1-cmd:socat - UNIX-CONNECT:tee,hostfwd=tcp:127.0.0.1:PORT-:7001'";
const MRTD: [u8; 48] = [7; 48];

fn spawn(dir: &Path, name: &str, script: &str) -> Process {
    let (mut command, path) = (Command::new("sh"), std::env::var_os("PATH").unwrap().display().to_string());
    command.args(["-euc", script]).current_dir(dir).env("PATH", format!("{}:{path}", Binaries::find().unwrap().folder().display()));
    Process::spawn(name, &command, &dir.join(format!("{name}.log"))).unwrap()
}

fn await_line(process: &mut Process, text: &str) -> String {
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
    let ntp_port = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    fs::write(dir.join("wrapper"), WRAPPER.replace("PORTS", &ports.map(|port| port.to_string()).join(" "))).unwrap();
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
        let spec = format!("kms-{at}=tee,platform={},platform-key=none,booted={booted}", cloud.platform());
        let mut tee = spawn(&home, "tee", &format!("exec dstack-emulator tee --dir ../roots --machine {spec}"));
        let machine = await_line(&mut tee, "ready\n").split_once("identity=").unwrap().1.lines().next().unwrap().to_owned();
        helpers.push(tee);
        if cloud == Cloud::Tdx {
            let local =
                format!(r#"s,/run/tee,tee,; s,"/etc,"../up,g; s,"/,",; s/0.0.0.0:7001/127.0.0.1:{port}/; s/0.0.0.0:[0-9]*/127.0.0.1:0/"#);
            helpers.push(spawn(
                &home,
                "node",
                &format!("sed '{local}' ../up/tdx/node.toml > node.toml; exec dstack-kms --config node.toml"),
            ));
            continue;
        }
        fs::write(dir.join(format!("up/machines/kms-{at}")), format!("127.0.0.1:{port} {machine}\n")).unwrap();
        // A cloud's disk is larger than the image.
        sh(&home, "cp ../up/gcp/disk.raw boot.raw; truncate -s 10G boot.raw; truncate -s 1G data.raw");
        fs::write(home.join("vars"), with_boot_option("console=ttyS0 rdinit=/bin/busybox -- echo taken over")).unwrap();
        helpers.push(spawn(&home, "tpm", "exec swtpm socket --tpm2 --tpmstate dir=. --ctrl type=unixio,path=tpm"));
        let qemu = format!("until [ -e tpm ]; do sleep 0.1; done; {}", QEMU.replace("PORT", &port.to_string()));
        consoles.push(spawn(&home, "console", &qemu));
    }

    let console = await_line(&mut consoles[0], "waits for `dstack cluster form`");
    let lines = |key: &str| Vec::from_iter(console.lines().filter_map(|line| Some(line.split_once(&format!("] {key}="))?.1.trim())));
    assert!(console.contains("starting Boot0777") && !console.contains("taken over"), "{console}");
    assert!(lines("arguments")[0].ends_with("=off tpm_tis.force=1 tpm_tis.interrupts=0"), "{console}");
    assert_eq!((lines("sees")[0], lines("year")[0] > "2025"), ("/dev/tpmrm0 /sys/kernel/config/tsm", true));
    assert_eq!(lines("tables"), ["RSDP XSDT APIC"]);
    the_log_has_what_was_computed(&hex::decode(lines("log").concat()).unwrap(), &identity);

    sh(dir, &format!("{dstack} cluster form up --key alice.key --yes --collateral bundle.json --timeout 5m"));
    sh(dir, &format!("{dstack} cluster may-stop 2 --genesis up/cluster --wait 2m"));
    await_line(&mut consoles[0], "certificate of the dstack listener installed");
    consoles[0].kill();
    assert!(sh(dir, "e2fsck -y kms-0/data.raw > /dev/null || true; debugfs -R 'ls node' kms-0/data.raw").contains("handover.bin"));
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
