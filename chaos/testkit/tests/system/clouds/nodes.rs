//! `dstack deploy` and `dstack cluster form`: the guide against a stand-in for Google Cloud, and what a liar gains on the way.

use std::collections::BTreeMap;
use std::fs;
use std::net::UdpSocket;
use std::path::Path;

use dstack_attest::CollateralBundle;
use dstack_emulator::SoftwareRoots;
use dstack_fixtures::pages;
use dstack_processes::Binaries;
use dstack_runtime::clock::{Clock as _, SystemClock};

use super::google::{gcloud_accepts_the_calls, terraform_accepts};
use super::{has, is_installed, sh, skip};

/// Puts the software roots in the place of Intel's and Google's. It also spares the timelock and the slower kind of key generation.
const DSTACK: &str = r#"#!/bin/sh
case "$1 $2" in
    "deploy nodes.toml") grep -q software_roots nodes.toml ||
        sed -i -e '1i software_roots = ["roots/tdx-root.der", "root.der", "later/root.der"]' -e 's/= 86400/= 0/; s/"p256"/"ed25519"/' nodes.toml;;
    "custodian keygen" | "custodian prove" | "custodian deal") umask 077; echo a passphrase for tests > passphrase; set -- "$@" --passphrase-file passphrase;;
    "cluster form") set -- "$@" --collateral bundle.json;;
esac
case " $* " in *" prove "*) ;; *" --key "*) set -- "$@" --yes;; esac
exec "$DSTACK" "$@"
"#;

/// A folder with software roots, a bundle that endorses two firmwares, the endorsement of a `later` one, and `parts`. No test here boots these, so the node among them
/// is an empty file, which spares time.
pub(crate) fn workplace() -> Option<tempfile::TempDir> {
    let Some(parts) = std::env::var_os("DSTACK_NODE_PARTS") else {
        skip("the folder of the node image's parts");
        return None;
    };
    let dir = tempfile::tempdir().ok().filter(|_| has(&["python3", "openssl", "cpio", "mcopy", "jq"]))?;
    let roots = SoftwareRoots::generate(SystemClock::new().now()).unwrap();
    roots.save(&dir.path().join("roots")).unwrap();
    let make = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../core/attest/tests/endorsement/make.py");
    sh(dir.path(), &format!(r#"sed 's/"faketime", "2026-01-01", //' {} > make.py; python3 make.py"#, make.display()));
    sh(dir.path(), r"mkdir later; sed 's/\[7\]/[8]/' make.py > later/make.py; python3 later/make.py");
    sh(dir.path(), &format!("cp -r {} parts; rm -rf parts/ramdisk/modules; : > parts/ramdisk/sbin/dstack-kms", parts.display()));
    let bundle = CollateralBundle::parse(roots.bundle()).unwrap();
    let pool = bundle.x509().clone().with_endorsements([&fs::read(dir.path().join("firmware.binarypb")).unwrap()]).unwrap();
    fs::write(dir.path().join("bundle.json"), CollateralBundle::compose(bundle.tdx_platforms(), &pool).unwrap().bytes()).unwrap();
    Some(dir)
}

/// The variables under which `gcloud` is the stand-in, and the socket that reserves its 256 loopback addresses.
fn cloud(dir: &Path) -> (Vec<(&'static str, String)>, UdpSocket) {
    fs::write(dir.join("gcloud"), include_str!("gcloud.py")).unwrap();
    fs::write(dir.join("dstack"), DSTACK).unwrap();
    sh(dir, "chmod +x gcloud dstack");
    let reserve = |number| UdpSocket::bind(format!("127.20.{number}.1:7001")).ok().map(|socket| (number, socket));
    let (binaries, (network, socket)) = (Binaries::find().unwrap(), (0..=u8::MAX).find_map(reserve).unwrap());
    let variables = vec![
        ("PATH", format!("{}:{}:/usr/bin:{}", dir.display(), binaries.folder().display(), std::env::var_os("PATH").unwrap().display())),
        ("DSTACK", binaries.path("dstack").unwrap().display().to_string()),
        ("DSTACK_NODE_PARTS", "parts".to_owned()),
        ("WHOLE_PARTS", std::env::var_os("DSTACK_NODE_PARTS").unwrap().display().to_string()),
        ("NETWORK", format!("127.20.{network}")),
    ];
    (variables, socket)
}

#[test]
fn a_cluster_is_deployed_upgraded_grown_and_recovered_as_the_guide_says() {
    let Some(dir) = workplace() else { return };
    let (variables, _network) = cloud(dir.path());
    pages::follow_page("deploy.md", dir.path(), &variables);
    let left = "jq -r '.[] | keys[]' project | sed 's/-[0-9]*$//' | sort -u | xargs";
    assert_eq!(sh(dir.path(), left), "kms-1-data kms-2-data kms-3-data kms-4-data\n");
    gcloud_accepts_the_calls(dir.path());
    terraform_accepts(&dir.path().join("up"));
}

/// Continues the guide before its machines are made.
const LIES: &str = r#"
## Lies

```sh
refused() { sentence=$1; shift; ! "$@" > out 2>&1 && grep -qF -- "$sentence" out || { cat out >&2; exit 1; }; }
restart() { gcloud compute instances stop $1; echo "$2" > fault; gcloud compute instances start $1; }
LATER=$(printf %048d 0 | sed s/0/08/g)
form="dstack cluster form up --key alice.key --timeout 30s"

refused "run sh up/up.sh" $form
if CUT=16 sh up/up.sh > out; then exit 1; fi
sh up/up.sh > out; sh up/up.sh > out
[ $(jq '.instances | length' project) = 3 ]
refused "not fit for production" sh up/up.sh --production

restart kms-2 '{"kms-2": {"mrtd": "'$LATER'"}}'
refused "runs a firmware without an endorsement" $form
restart kms-2 '{"kms-2": {"registers": "'$(printf %0192d 8)'"}}'
refused "runs another image or configuration" $form
# Another OS on the instance has its vTPM sign for the real image, which runs elsewhere.
restart kms-2 '{"kms-2": {"pcr2": "'$(printf %064d 8)'"}}'
refused "runs another image or configuration" $form
restart kms-1 '{"kms-1": {"host": "shared"}}'
restart kms-2 '{"kms-2": {"host": "shared"}}'
refused "kms-1 and kms-2 run on one host" $form
restart kms-2 {}

# Somebody on the network answers with a machine of their own, which runs the same image.
cp up/machines/kms-2 kept
echo "$(cut -d' ' -f1 up/machines/kms-3) $(cut -d' ' -f2 kept)" > up/machines/kms-2
refused "is another machine: expected gce:4711/" $form
cp kept up/machines/kms-2

# A stranger's tool skips the check of the key, and the machines refuse.
cp -r up theirs
STRANGER=$("$DSTACK" operator keygen --out stranger.key | cut -d= -f2)
refused "the image does not name the operator" dstack cluster form up --key stranger.key
sed -i "s/$ALICE/$STRANGER/" theirs/identity.json
refused BAD_APPROVAL dstack cluster form theirs --key stranger.key
for body in "" "$(head -c 5000 /dev/zero | tr '\0' x)"; do
    [ $(curl -s -o out -w '%{http_code}' -d "$body" "$(cut -d' ' -f1 kept)/v1/genesis" | cut -c1) = 4 ]
done
[ ! -e up/cluster ]
dstack cluster may-remove up kms-1 > out
$form > out
[ "$($form | grep -c state=runs)" = 3 ]

# The operator who formed it has used other rules or machines than those that were agreed.
sed 's/k = 2/k = 3/' nodes.toml > agreed.toml
dstack deploy agreed.toml --to gcp --out agreed > out
cp -r up/machines agreed
refused "has other operators, rules or images" dstack cluster form agreed --genesis up/cluster --check
cp kept agreed/machines/kms-1
refused "has other machines" dstack cluster form agreed --genesis up/cluster --check

# Slips: the wrong machine, and nodes.toml copied for a second cluster, with and without a new name.
refused "kms-2 has seat 2, which would be lost" sh up/down.sh kms-2
refused "may hold a share of another cluster" sh agreed/down.sh kms-2
refused "may hold a share of another cluster" sh agreed/down.sh --destroy-keys
sed 's/^name = "kms"/name = "km"/' nodes.toml > second.toml
dstack deploy second.toml --to gcp --out second > out
for script in up.sh "upgrade.sh kms-2" "down.sh kms-2 --lose-shares" "down.sh --destroy-keys --lose-shares"; do
    refused "belongs to another cluster than km," sh second/$script
done
[ $(jq '.instances | length' project) = 3 ]

# The host changes the handover on the data disk. The machine waits again, and any operator seats it.
gcloud compute instances stop kms-3
printf x | dd of=$(echo kms-3.*/data/node/handover.bin) bs=1 seek=60 conv=notrunc status=none
gcloud compute instances start kms-3
dstack cluster form up --key bob.key | grep -q 'kms-3 .* seat=3 state=verified'
grep -q 'is not valid for this image' kms-3.*/node.log
dstack cluster may-stop 1 --genesis up/cluster --wait 2m > out

# A machine that restarts on a firmware which Google has not signed is not admitted.
restart kms-3 '{"kms-3": {"mrtd": "'$LATER'"}}'
until grep -qs MEASUREMENT_NOT_ALLOWED kms-[123].*/node.log; do sleep 1; done
refused may_stop=no dstack cluster may-stop 1 --genesis up/cluster
# Once Google has, it is. An operator whose folder lacks the endorsement sees that too.
cp -r up/cluster bobs; mkdir import; cp later/firmware.binarypb import
dstack collateral import import --genesis bobs --key bob.key > out
dstack cluster may-stop 1 --genesis up/cluster --wait 2m > out
dstack cluster status --genesis up/cluster > out; grep -q '3 of 3' out

echo 'config.node.node_tcb_allowed = ["OutOfDate"]' | cat - nodes.toml > lax.toml
refused "this build differs in gcp/node.toml, gcp/disk.raw" dstack deploy lax.toml --to gcp --check up
dstack deploy lax.toml --to gcp --out up > out
refused "dstack policy allow-node --platform gcp-tdx" sh up/upgrade.sh kms-1
sed 's/us-central1-b/us-east5-b/' nodes.toml > moved.toml
refused "the machine kms-2 exists" dstack deploy moved.toml --to gcp --out up
echo 'config.node.log_levl = "debug"' | cat - nodes.toml > typo.toml
refused 'unknown field `log_levl`' dstack deploy typo.toml --to gcp --parts "$WHOLE_PARTS" --out wrong
sed 's/k = 2/k = 4/' nodes.toml > wrong.toml
refused "error: wrong.toml: " dstack deploy wrong.toml --to gcp --out wrong
cp /usr/lib/systemd/boot/efi/linuxx64.efi.stub parts/loader.efi
refused "is another loader, which may obey the host" dstack deploy nodes.toml --to gcp --out wrong
```
"#;

#[test]
fn a_liar_gets_no_seat_and_hands_over_no_cluster() {
    let Some(dir) = workplace() else { return };
    let (variables, _network) = cloud(dir.path());
    let guide = pages::read("deploy.md");
    let before_the_machines = guide.split_once("\n## 3. ").unwrap().0;
    pages::follow_text(&format!("{before_the_machines}{LIES}"), dir.path(), &variables);
}

/// Stands in for `gcloud`, with empty projects. It records where what is made.
const EMPTY_PROJECTS: &str = r#"#!/bin/sh
case $3 in list) ;; create) echo "${5#--project=} $2 ${4%%-[0-9a-f]*}" >> made;; *) echo 4711;; esac
"#;

#[test]
fn each_node_is_made_in_its_own_project() {
    let Some(dir) = workplace() else { return };
    let (dir, dstack) = (dir.path(), Binaries::find().unwrap().path("dstack").unwrap());
    let node = |name: &str| format!("[[node]]\nname = '{name}'\nzone = 'us-central1-a'\nproject = 'project-{name}'\n");
    let head = MIXED.split_once("node = [").unwrap().0;
    fs::write(dir.join("nodes.toml"), head.to_owned() + &["x", "y", "z"].map(node).concat()).unwrap();
    fs::write(dir.join("gcloud"), EMPTY_PROJECTS).unwrap();
    let built = sh(dir, &format!("{} deploy nodes.toml --to gcp --parts parts 2>&1", dstack.display()));
    assert!(!built.contains("share the project"), "{built}");

    let made = sh(dir, "chmod +x gcloud; PATH=$PWD:$PATH; sh up/up.sh > out; sort made");
    let expected = |name| {
        let resources = [("addresses", name), ("firewall-rules", "kms-nodes"), ("images", "kms"), ("instances", name)];
        resources.map(|(kind, resource)| format!("project-{name} {kind} {resource}\n")).concat()
    };
    assert_eq!(made, ["x", "y", "z"].map(expected).concat());
    let projects = sh(dir, "jq -r '.resource[] | map(.project) | sort | join(\" \")' up/main.tf.json");
    assert_eq!(projects, "project-x project-y project-z\n".repeat(4));
    terraform_accepts(&dir.join("up"));
}

const MIXED: &str = r#"name = "kms"
ca_algorithm = "p256"
timelock_s = 0
operators = { k = 1, r = 1, keys = ["3b6a27bcceb6a42d62a3a8d02a6f0d73653215771de243a63ac048a18b59da29"] }
node = [
    { name = "a", zone = "us-east-1a" },
    { name = "b", zone = "eu-west-1b", profile = "second" },
    { name = "c", cloud = "tdx", address = "c.example:7002", platform_identity = "PPID", mrtd = "MRTD" },
]
"#;

/// Stands in for `aws`. A list is empty unless `FOUND` is set, and whatever is made has the same id.
const AWS: &str = r#"#!/bin/sh
printf '%s\t' "$@" >> calls; echo >> calls
echo "$AWS_REGION:${AWS_PROFILE:-}" >> accounts
case "$2 $*" in *Instances*ImageId | *DisableApi*) echo other;; *TaskState) echo succeeded;; *PublicIp) echo 192.0.2.1;; describe-*) echo "${FOUND:-}";; *) echo snap-0123;; esac
"#;

#[test]
fn the_scripts_for_aws_and_the_unit_for_a_host_are_accepted_and_built_alike_elsewhere() {
    let Some(dir) = workplace() else { return };
    let (dir, dstack) = (dir.path(), Binaries::find().unwrap().path("dstack").unwrap());
    fs::write(dir.join("nodes.toml"), MIXED.replace("PPID", &"0a".repeat(16)).replace("MRTD", &"0b".repeat(48))).unwrap();
    let deploy = format!("{} deploy nodes.toml --to aws --parts", dstack.display());
    let built = sh(dir, &format!("{deploy} parts"));
    assert_eq!(built.lines().map(str::len).collect::<Vec<_>>(), [31 + 128, 25 + 224, 11], "{built}");
    let later = if is_installed("faketime") { "faketime '+3 days'" } else { "" };
    sh(dir, &format!("umask 077; cp -r parts copy; TZ=Asia/Tokyo LC_ALL=tr_TR.UTF-8 {later} {deploy} copy --check up"));
    sh(dir, "sgdisk --verify up/aws/disk.raw | grep 'No problems'; dd if=up/aws/disk.raw of=fat bs=1M skip=1; fsck.vfat -n fat");
    if is_installed("systemd-analyze") {
        let verify =
            "sed 's,/usr/bin/qemu-system-x86_64,/bin/true,' up/tdx/dstack-kms-c.service > c.service; systemd-analyze verify c.service";
        assert_eq!(sh(dir, &format!("{verify} 2>&1 | grep c.service || true")), "");
    }

    fs::write(dir.join("aws"), AWS).unwrap();
    let steps = "sh up/up.sh; export FOUND=found-0123; for step in production upgrade; do sh up/aws/node.sh $step a us-east-1a; done";
    sh(dir, &format!("chmod +x aws; PATH=$PWD:$PATH; {steps}; cp up/machines/a machine; sh up/down.sh --destroy-keys --lose-shares"));
    assert_eq!(fs::read_to_string(dir.join("machine")).unwrap(), "192.0.2.1:7001 snap-0123\n");
    assert_eq!(sh(dir, "sort -u accounts | xargs"), "eu-west-1:second us-east-1:\n");
    if !is_installed("aws") {
        return eprintln!("SKIPPED: aws is not installed, so its parser has not seen the scripts");
    }
    let calls = fs::read_to_string(dir.join("calls")).unwrap();
    let calls = calls.lines().map(|line| line.split_terminator('\t').collect::<Vec<_>>());
    for words in calls.map(|words| (words[..2].to_vec(), words)).collect::<BTreeMap<_, _>>().values() {
        let quoted = words.iter().map(|word| if word.starts_with("/tmp") { "machine".to_owned() } else { format!("'{word}'") });
        // The parser validates every argument, and then finds that nothing listens at the endpoint.
        let offline =
            "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=a AWS_MAX_ATTEMPTS=1 aws --region us-east-1 --endpoint-url http://127.0.0.1:1";
        let error = sh(dir, &format!("{offline} {} 2>&1 || true", Vec::from_iter(quoted).join(" ")));
        assert!(error.contains("Could not connect to the endpoint"), "{words:?}: {error}");
    }
}
