//! The builds of the node that are shipped beside the one with all features.
//!
//! Source: ADR 0071.

use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;

use crate::build;
use crate::shell::Shell;

/// Names the folder of the variants to the tests.
pub(crate) const VARIABLE: &str = "DSTACK_NODE_VARIANTS";
const NODE: &str = "dstack-kms";
/// Below the target directory.
const FOLDER: &str = "node-variants";
/// `--no-default-features` applies to every package of a build. These get theirs back, so that only the node is compiled again.
const OTHER_DEFAULTS: &str = "dstack-cli/default,dstack-guest/default,dstack-storage/default,dstack-util/default";

/// One combination of the features of `dstack-node`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Variant {
    pub(crate) name: &'static str,
    pub(crate) features: &'static [&'static str],
}

pub(crate) const IMAGE: Variant = Variant { name: "image", features: &["tpm"] };
pub(crate) const IMAGE_WITH_CHAIN: Variant = Variant { name: "image-with-chain", features: &["chain", "tpm"] };
pub(crate) const PACKAGE_WITHOUT_CHAIN: Variant =
    Variant { name: "package-without-chain", features: &["sled", "software-tee", "tpm", "traces"] };
/// Each costs CI a compilation of the node.
pub(crate) const ALL: [Variant; 3] = [IMAGE, IMAGE_WITH_CHAIN, PACKAGE_WITHOUT_CHAIN];

/// Builds all variants in the dev profile, and returns the value of [`VARIABLE`]. [`build::programs`] must follow, to link the ordinary
/// node again.
pub(crate) fn for_tests(shell: &Shell) -> anyhow::Result<PathBuf> {
    for variant in ALL {
        let mut cargo = build::workspace(shell);
        cargo.args(["--no-default-features", "--features", OTHER_DEFAULTS, "--features", &variant.cargo_features()]);
        build::variant(shell, cargo, &[NODE], &format!("{FOLDER}/{}", variant.name))?;
    }
    Ok(shell.target().join(FOLDER))
}

impl Variant {
    /// The folder in which [`for_tests`] leaves this variant.
    pub(crate) fn test_folder(self, shell: &Shell) -> PathBuf {
        shell.target().join(FOLDER).join(self.name)
    }

    /// Builds this variant in the release profile, and returns its folder.
    pub(crate) fn release(self, shell: &Shell) -> anyhow::Result<PathBuf> {
        // The node is built alone, so that it has exactly the crates of its committed list.
        let mut cargo = shell.cargo(&["build", "--locked", "--release", "--package", "dstack-node", "--no-default-features"]);
        cargo.args(["--features", &self.cargo_features()]);
        shell.run(cargo)?;

        // No variant stays at the path of the full node, where it could be taken for that one.
        let release = shell.target().join("release");
        let (built, folder) = (release.join(NODE), release.join(self.name));
        fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
        fs::copy(&built, folder.join(NODE)).with_context(|| format!("cannot copy {}", built.display()))?;
        fs::remove_file(&built).with_context(|| format!("cannot remove {}", built.display()))?;
        Ok(folder)
    }

    fn cargo_features(self) -> String {
        Vec::from_iter(self.features.iter().map(|feature| format!("dstack-node/{feature}"))).join(",")
    }
}
