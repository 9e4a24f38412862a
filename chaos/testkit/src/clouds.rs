//! The demo that builds one compose file for both clouds, and the sample inputs of that build.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use dstack_dev::demo::{Progress, short};
use dstack_dev::dev;
use dstack_dev::enclave::NO_KIT;
use dstack_dev::interrupt::interruptible;
use dstack_processes::{Cluster, process, value};
use dstack_qemu::Kit;
use dstack_testkit::images;

const COMPOSE: &str = "services:\n  web:\n    image: sample:1\n    command: httpd -f -h /srv\n    ports: [\"8080:80\"]\n";

/// Tells the story. `kit` is a folder with a kernel and the static programs of an enclave.
pub(crate) fn run(kit: PathBuf) -> anyhow::Result<()> {
    interruptible(move |interrupted| {
        let progress = Progress::begin(interrupted);
        progress.step("three nodes on emulated TEEs form a cluster, whose pin goes into the images")?;
        let mut cluster = Cluster::plan(&dev::spec())?;
        dev::form(&mut cluster)?;

        progress.step("`dstack build` makes one compose file into an enclave image for AWS and the disks of a VM for Google Cloud")?;
        let [nitro, gcp] = build(&cluster, &kit)?;
        progress.step("both are measured before any boot, and the policy that allows the enclave is approved")?;
        progress.detail(&format!("enclave image {}  disk image {}", short(&nitro), short(&gcp)));

        cluster.terminate_all()?;
        drop(cluster);
        progress.step("all processes ended; nothing is left behind")
    })
}

/// Writes the sample inputs into `dir`, and prints their paths.
pub(crate) fn samples(dir: &Path) -> anyhow::Result<()> {
    let (kit, layout, package) = (Kit::find()?.context(NO_KIT)?, dir.join("images"), dir.join("os.tar.gz"));
    images::sample(&layout)?;
    images::guest_os(&kit.path("vmlinuz")?, &package)?;
    Ok(writeln!(std::io::stdout(), "images={}\nos={}", layout.display(), package.display())?)
}

/// Builds an app from samples, and has its policy approved. Returns the image hash for Nitro and the image id for Google Cloud.
fn build(cluster: &Cluster, kit: &Path) -> anyhow::Result<[String; 2]> {
    let dir = cluster.dir().join("shop");
    images::sample(&dir.join("images"))?;
    images::guest_os(&kit.join("vmlinuz"), &dir.join("os.tar.gz"))?;
    std::fs::write(dir.join("docker-compose.yml"), COMPOSE)?;
    process::run(cluster.dstack()?.args(["app", "lock", "docker-compose.yml", "--images", "images"]).current_dir(&dir))?;
    let mut build = cluster.dstack()?;
    build.args([
        "build",
        "docker-compose.yml",
        "--target",
        "nitro,gcp",
        "--images",
        "images",
        "--os",
        "os.tar.gz",
        "--project",
        "my-project",
    ]);
    build.args(cluster.dstack_urls().iter().flat_map(|url| ["--dstack-node", url])).arg("--pin").arg(cluster.pin()?);
    build.env("DSTACK_GENESIS", cluster.genesis()).env("DSTACK_ENCLAVE_KIT", std::path::absolute(kit)?);
    let built = process::run(build.current_dir(&dir))?;
    cluster.apply(cluster.policy("propose")?.arg("--file").arg(dir.join("dist/policy.toml")))?;
    Ok([value(&built, "nitro_image_hash")?, value(&built, "gcp_image_id")?])
}
