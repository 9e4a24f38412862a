//! The target Google Cloud: the choice of a policy, the disks against real tools, the scripts against gcloud's parser.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use dstack_deploy::gcp::{Firmware, GuestOs, Identity, Placement};
use dstack_deploy::image::Source;
use dstack_deploy::{App, Inputs, Settings};
use dstack_fixtures::pages;
use dstack_processes::process::outcome;
use dstack_testkit::images;
use sha2::{Digest as _, Sha384};

use super::guest_boot::current_systemd;
use super::{is_installed, sh};

/// Stands in for a project: a file for each resource. It records its calls, and fails the one whose number is in `CUT`.
const GCLOUD: &str = r#"#!/bin/sh
printf '%s\t' "$@" >> calls; echo >> calls
[ "$(wc -l < calls)" != "${CUT:-0}" ] || exit 1
case "$2 $3" in
    *" list") filter=${5#--filter=name~^}; made="project/$2-${filter%%\$*}"
        case $filter in *" NOT "*) [ ! -e "$made" ] || grep -L "${filter##*=}" "$made";; *) ls "$made" 2> /dev/null;; esac; exit 0;;
    "describe "*) echo 4711;;
    "buckets describe") cat bucket;;
    "buckets create") echo 4711 > bucket;;
    *" create") set -C; echo "$@" > "project/$2-$4";;
    *" delete") rm "project/$2-$4";;
    "cp "*) [ "$(tar -tzf "$3")" = disk.raw ];;
esac
"#;

#[test]
fn a_package_that_contradicts_itself_is_refused() {
    let Some(kit) = super::kit() else { return };
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    images::guest_os(&kit.path("vmlinuz").unwrap(), &dir.join("os.tar.gz")).unwrap();
    sh(dir, "tar -xzf os.tar.gz");

    let error = |change: &str| {
        sh(dir, &format!("{change}; tar -cf - os | gzip -1 > other.tar.gz"));
        GuestOs::read(&dir.join("other.tar.gz")).unwrap_err().to_string()
    };
    let (uki, disk) = ("::EFI/BOOT/BOOTX64.EFI", "-i os/disk.raw@@1M");
    let argued = format!("mcopy {disk} {uki} uki; sed -i 's/ttyS0 quiet/ttyS0 QUIET/' uki; mcopy -o {disk} uki {uki}");
    assert!(error(&argued).contains("which neither auth_hash.txt nor"));
    assert!(error(&format!("mdel {disk} {uki}")).contains("its disk has no kernel image"));
    assert!(error("rm os/disk.raw").contains("has no disk.raw"));
}

/// Puts the sandbox's message in the place of the payload of Debian's kernel, after checking that the header locates that payload.
const SANDBOXED: &str = r#"python3 - <<'EOF'
import gzip, struct
kernel = bytearray(open("vmlinuz", "rb").read())
offset, length = struct.unpack_from("<II", kernel, 0x248)
start = (kernel[0x1f1] + 1) * 512 + offset
assert kernel[start:start + 4] in (b"\xfd7zX", b"\x02\x21\x4c\x18", b"\x28\xb5\x2f\xfd")
for name, text in [("sandboxed", b"\0SANDBOX: DENIED %s virt=%lx phys=%lx\0"), ("open", b"no such message")]:
    kernel[start:start + length] = gzip.compress(bytes(1 << 20) + text).ljust(length, b"\0")
    open(name, "wb").write(kernel)
EOF"#;

#[test]
fn the_policy_lists_only_names_that_the_host_cannot_abuse() {
    let Some((kit, systemd)) = super::kit().zip(current_systemd()) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let (dir, package) = (scratch.path(), scratch.path().join("os.tar.gz"));
    fs::copy(kit.path("vmlinuz").unwrap(), dir.join("vmlinuz")).unwrap();
    sh(dir, SANDBOXED);
    let [sandboxed, open] = ["sandboxed", "open"].map(|kernel| {
        images::guest_os_with_stub(&dir.join(kernel), &package, &systemd).unwrap();
        GuestOs::read(&package).unwrap()
    });
    images::guest_os(&dir.join("sandboxed"), &package).unwrap();
    let old_stub = GuestOs::read(&package).unwrap();

    // Debian has OVMF's variable store as a file too.
    let firmware = Firmware::read(Path::new("/usr/share/ovmf/OVMF.fd"), None).unwrap();
    assert_eq!(firmware.variables, Sha384::digest(fs::read("/usr/share/OVMF/OVMF_VARS.fd").unwrap()).to_vec());
    assert!(Firmware::read(&dir.join("vmlinuz"), None).unwrap_err().to_string().ends_with("is no firmware for TDX"));

    // The image id, the boot ids, and the acceptance of a zero RTMR2.
    for (os, firmware, is_dangerous, expected) in [
        (&sandboxed, None, false, [true, false, false]),
        (&sandboxed, Some(&firmware), false, [false, true, false]),
        (&open, None, false, [false; 3]),
        (&open, Some(&firmware), false, [false, true, false]),
        (&open, None, true, [true, false, false]),
        (&old_stub, None, false, [false; 3]),
        (&old_stub, Some(&firmware), false, [false; 3]),
        (&old_stub, None, true, [true, false, true]),
    ] {
        let identity = build(&dir.join("dist"), os, firmware, b"{}", is_dangerous);
        let policy = fs::read_to_string(dir.join("dist/policy.toml")).unwrap();
        let has_boot_ids = identity.boot_ids.len() == 2 && identity.boot_ids.iter().all(|id| policy.contains(id));
        let got = [policy.contains(&identity.image_id), has_boot_ids, policy.contains("accept_unmeasured_arguments = true")];
        assert_eq!((got, policy.contains("# Note")), (expected, is_dangerous || expected == [false; 3]), "{policy}");
    }
}

#[test]
fn the_scripts_make_each_resource_once_and_gcloud_accepts_them() {
    let Some(kit) = super::kit() else { return };
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    images::guest_os(&kit.path("vmlinuz").unwrap(), &dir.join("os.tar.gz")).unwrap();
    let os = GuestOs::read(&dir.join("os.tar.gz")).unwrap();
    build(&dir.join("dist"), &os, None, b"{}", false);
    build(&dir.join("later"), &os, None, b"{ }", true);
    let lists_image_id = |dist: &str| fs::read_to_string(dir.join(dist).join("policy.toml")).unwrap().contains(&hex::encode(os.image_id()));
    assert_eq!(["dist", "later"].map(lists_image_id), [false, true]);

    sh(
        dir,
        "fsck.vfat -n dist/gcp/shared.raw; sgdisk --verify dist/gcp/data.raw | grep 'No problems'; sgdisk -p dist/gcp/data.raw | grep dstack-data",
    );
    assert_eq!(
        sh(dir, "fatlabel dist/gcp/shared.raw; mdir -ab -i dist/gcp/shared.raw | xargs"),
        "DSTACKSHR\n::/app-compose.json ::/.sys-config.json ::/.instance_info ::/.sealed-env\n"
    );
    let seed = |dist: &str| sh(dir, &format!("mtype -i {dist}/gcp/shared.raw ::.instance_info"));
    assert_eq!(seed("dist"), seed("later"), "the disk key would change");

    fs::write(dir.join("gcloud"), GCLOUD).unwrap();
    sh(dir, "chmod +x gcloud; mkdir project");
    let script = |line: &str| sh(dir, &format!("PATH=$PWD:$PATH; {line} > out 2>&1 || tail -n 1 out; ls project | cut -d- -f1 | xargs"));
    let all = "disks firewall images images images instances\n";
    assert_eq!(script("sh dist/gcp/up.sh gcloud"), "gcloud is not the package that was measured\n\n");
    let refusal = script("echo 666 > bucket; sh dist/gcp/up.sh os.tar.gz");
    assert!(refusal.starts_with("gs://my-project-dstack belongs to project number 666") && refusal.ends_with(".\n\n"), "{refusal}");
    sh(dir, "[ $(grep -c '^storage.cp' calls) = 0 ]; rm bucket calls");
    assert_eq!(script("CUT=12 sh dist/gcp/up.sh os.tar.gz"), "images\n");
    assert_eq!([script("sh dist/gcp/up.sh os.tar.gz"), script("sh dist/gcp/up.sh os.tar.gz")], [all; 2]);
    assert!(sh(dir, "cat project/firewall*").contains("--allow=tcp:443 "));
    assert!(script("sh later/gcp/up.sh os.tar.gz").starts_with("Export the app's data"));
    assert_eq!([script("sh dist/gcp/down.sh"), script("sh dist/gcp/down.sh --delete-data")], ["disks\n", "\n"]);

    gcloud_accepts_the_calls(dir);
    terraform_accepts(&dir.join("dist"));
}

/// Runs `rotate.sh` of the build in `dir/dist`, also after an interruption.
pub(crate) fn a_rotation_replaces_only_the_shared_disk(dir: &Path) {
    fs::write(dir.join("gcloud"), GCLOUD).unwrap();
    sh(dir, "chmod +x gcloud; mkdir project; PATH=$PWD:$PATH; ! sh dist/gcp/rotate.sh; sh dist/gcp/up.sh samples/os.tar.gz; rm calls");
    sh(dir, "PATH=$PWD:$PATH; ! CUT=8 sh dist/gcp/rotate.sh; sh dist/gcp/rotate.sh");
    let deleted = sh(dir, "grep '^compute.*.delete\t' calls | grep -v -e -shared || true; tail -n 1 calls | cut -f 3");
    assert_eq!(deleted, "start\n");
    gcloud_accepts_the_calls(dir);
}

/// Terraform needs its provider for Google Cloud, which is too large to fetch for every run. `TERRAFORM_PROVIDERS` names a mirror of it.
pub(crate) fn terraform_accepts(folder: &Path) {
    let validate = "terraform init -plugin-dir=\"$TERRAFORM_PROVIDERS\" > /dev/null; terraform validate -no-color";
    eprintln!("{}", sh(folder, &format!("if [ -z \"${{TERRAFORM_PROVIDERS:-}}\" ]; then echo SKIPPED: Terraform; else {validate}; fi")));
}

/// Gives the real gcloud one line of each kind in the file `calls`, because its parser takes seconds.
pub(crate) fn gcloud_accepts_the_calls(dir: &Path) {
    if !is_installed("gcloud") {
        return eprintln!("SKIPPED: gcloud is not installed, so its parser has not seen the scripts");
    }
    let calls = fs::read_to_string(dir.join("calls")).unwrap();
    let calls = calls.lines().map(|line| line.split_terminator('\t').collect::<Vec<_>>());
    let kind = |words: &[&str]| -> Vec<String> {
        let verb = words.iter().take(if words[0] == "compute" || words[1] == "buckets" { 3 } else { 2 });
        let flags = words.iter().filter(|word| word.starts_with("--"));
        verb.chain(flags).map(|word| word.split('=').next().unwrap().to_owned()).collect()
    };
    for words in calls.map(|words| (kind(&words), words)).collect::<BTreeMap<_, _>>().values() {
        let (status, error) = gcloud(dir, words);
        assert!(status == Some(1) && error.contains("active account"), "{words:?}: {error}");
    }
    assert_eq!(gcloud(dir, &["compute", "instances", "create", "x", "--confidential-compute-type=TDXX"]).0, Some(2));
}

#[test]
fn aws_accepts_the_documented_lines() {
    if !is_installed("aws") {
        return eprintln!("SKIPPED: aws is not installed");
    }
    for block in pages::blocks(&pages::read("clouds.md")).into_iter().filter(|block| block.kind == "sh needs-cloud") {
        let offline =
            "export AWS_EC2_METADATA_DISABLED=true; AMI=ami-0123456789abcdef0; aws() { command aws \"$@\" --generate-cli-skeleton input; }";
        sh(Path::new("/"), &format!("{offline}\n{}", block.text));
    }
}

/// Without an account, gcloud ends with status 1 after it has parsed a line, and with status 2 if it cannot.
fn gcloud(dir: &Path, words: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new("gcloud");
    command.args(words).env("CLOUDSDK_CONFIG", dir.join("config")).env("CLOUDSDK_CORE_CHECK_GCE_METADATA", "false");
    command.env("CLOUDSDK_COMPONENT_MANAGER_DISABLE_UPDATE_CHECK", "true").env("CLOUDSDK_CORE_DISABLE_USAGE_REPORTING", "true");
    let (status, _, error) = outcome(&mut command).unwrap();
    (status.code(), error)
}

fn build(out: &Path, os: &GuestOs, firmware: Option<&Firmware>, app_compose: &[u8], dangerous_allow_image_id: bool) -> Identity {
    let compose = format!("services:\n  web:\n    image: web@sha256:{}\n    ports: ['443:8443', '127.0.0.1:9:9']\n", "ab".repeat(32));
    let app = App { app_compose, name: "shop", docker_compose: &compose, allows_variable: &|_| false };
    let placement =
        Placement { project: "my-project".into(), zone: "us-central1-a".into(), machine_type: "c3-standard-4".into(), data_gb: 20 };
    let settings = Settings {
        app_id: "01".repeat(20),
        nodes: Vec::new(),
        dstack_nodes: vec!["kms:8000".into()],
        nitro: None,
        gcp: Some(placement),
        dangerous_allow_image_id,
    };
    let (os, sealed_env) = (Some(os.clone()), Some(vec![0xff]));
    let inputs = Inputs {
        sealing: None,
        images: &Source::Registries,
        enclave: None,
        os,
        firmware: firmware.cloned(),
        software_roots: Vec::new(),
        cluster_files: Default::default(),
        sealed_env,
    };
    fs::create_dir_all(out.join("gcp")).unwrap();
    let dist = dstack_deploy::build(&app, &settings, &inputs, &mut drop).unwrap();
    for file in dist.files {
        fs::write(out.join(file.path), file.content).unwrap();
    }
    dist.gcp.unwrap()
}
