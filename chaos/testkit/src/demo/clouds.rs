//! The demo's step that builds one compose file for both clouds.

use std::path::Path;

use dstack_testkit::cluster::{Cluster, process, value};
use dstack_testkit::images;

const COMPOSE: &str = "services:\n  web:\n    image: sample:1\n    command: httpd -f -h /srv\n    ports: [\"8080:80\"]\n";

/// Builds an app from samples, and has its policy approved. Returns the image hash for Nitro and the image id for Google Cloud.
pub(super) fn build(cluster: &Cluster, kit: &Path) -> anyhow::Result<[String; 2]> {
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
