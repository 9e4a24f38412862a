//! The target Google Cloud: the measurement against a real firmware, the disks against real tools, the scripts against gcloud's parser.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dstack_deploy::gcp::{GuestOs, Placement};
use dstack_deploy::image::Source;
use dstack_deploy::{App, Inputs, Settings};
use dstack_fixtures::pages;
use dstack_processes::process::outcome;
use dstack_processes::{ClusterError, Process, until};
use dstack_testkit::images;

use super::{has, is_installed, sh};

/// Stands in for a project: a file for each resource. It records its calls, and fails the one whose number is in `CUT`.
const GCLOUD: &str = r#"#!/bin/sh
printf '%s\t' "$@" >> calls; echo >> calls
[ "$(wc -l < calls)" != "${CUT:-0}" ] || exit 1
case "$2 $3" in
    *" list") filter=${5#--filter=name~^}; made="project/$2-${filter%%\$*}"
        case $filter in *" NOT "*) [ ! -e "$made" ] || grep -L "${filter##*=}" "$made";; *) ls "$made" 2> /dev/null;; esac; exit 0;;
    "buckets describe") test -e bucket;;
    "buckets create") touch bucket;;
    *" create") set -C; echo "$@" > "project/$2-$4";;
    *" delete") rm "project/$2-$4";;
    "cp "*) [ "$(tar -tzf "$3")" = disk.raw ];;
esac
"#;

#[test]
fn the_firmware_measures_what_was_computed() {
    let Some(kit) = super::kit().filter(|_| has(&["qemu-system-x86_64", "swtpm"])) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let (dir, package) = (scratch.path(), scratch.path().join("os.tar.gz"));
    images::guest_os(&kit.path("vmlinuz").unwrap(), &package).unwrap();
    let os = GuestOs::read(&package).unwrap();

    sh(dir, "tar -xzf os.tar.gz; cp /usr/share/OVMF/OVMF_VARS_4M.fd vars");
    let command = |line: &str| {
        let (mut words, mut command) = (line.split_whitespace(), Command::new("env"));
        command.args(&mut words).current_dir(dir);
        command
    };
    let _tpm = Process::spawn("swtpm", &command("swtpm socket --tpm2 --tpmstate dir=. --ctrl type=unixio,path=tpm"), &dir.join("tpm.log"))
        .unwrap();
    let waiting = |got: String| ClusterError::Unexpected { from: "machine".to_owned(), got };
    until("the TPM", Duration::from_secs(30), || dir.join("tpm").metadata().map_err(|error| waiting(error.to_string()))).unwrap();
    // Debian 12's QEMU corrupts the flags when it emulates CMPXCHG16B.
    let qemu = "qemu-system-x86_64 -M q35 -accel tcg -cpu qemu64,-cx16 -m 512 -nodefaults -display none -serial stdio -no-reboot \
        -drive if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd -drive if=pflash,format=raw,file=vars \
        -drive if=virtio,format=raw,file=os/disk.raw -chardev socket,id=c,path=tpm -tpmdev emulator,id=t,chardev=c -device tpm-tis,tpmdev=t";
    let mut machine = Process::spawn("machine", &command(qemu), &dir.join("console.log")).unwrap();
    until("the boot", Duration::from_secs(400), || machine.ended().ok_or_else(|| waiting(machine.tail()))).unwrap();
    let console = machine.log_text();
    let log = console.split_once("log=").unwrap_or_else(|| panic!("{console}")).1;
    let places = os.digests.each_ref().map(|digest| log.find(&hex::encode(digest)));
    assert!(places[0].is_some() && places.is_sorted(), "{places:?}");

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

#[test]
fn the_scripts_make_each_resource_once_and_gcloud_accepts_them() {
    let Some(kit) = super::kit() else { return };
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    images::guest_os(&kit.path("vmlinuz").unwrap(), &dir.join("os.tar.gz")).unwrap();
    let os = GuestOs::read(&dir.join("os.tar.gz")).unwrap();
    build(&dir.join("dist"), &os, b"{}", false);
    build(&dir.join("later"), &os, b"{ }", true);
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
    assert_eq!(script("CUT=12 sh dist/gcp/up.sh os.tar.gz"), "images\n");
    assert_eq!([script("sh dist/gcp/up.sh os.tar.gz"), script("sh dist/gcp/up.sh os.tar.gz")], [all; 2]);
    assert!(sh(dir, "cat project/firewall*").contains("--allow=tcp:443 "));
    assert!(script("sh later/gcp/up.sh os.tar.gz").starts_with("Export the app's data"));
    assert_eq!([script("sh dist/gcp/down.sh"), script("sh dist/gcp/down.sh --delete-data")], ["disks\n", "\n"]);

    gcloud_accepts_the_calls(dir);
    terraform_accepts(&dir.join("dist"));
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

fn build(out: &Path, os: &GuestOs, app_compose: &[u8], dangerous_allow_image_id: bool) {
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
        images: &Source::Registries,
        enclave: None,
        os,
        software_roots: Vec::new(),
        cluster_files: Default::default(),
        sealed_env,
    };
    fs::create_dir_all(out.join("gcp")).unwrap();
    for file in dstack_deploy::build(&app, &settings, &inputs, &mut drop).unwrap().files {
        fs::write(out.join(file.path), file.content).unwrap();
    }
}
