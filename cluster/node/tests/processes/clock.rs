//! A wall clock for child processes that a test moves ahead, by libfaketime. Their monotonic clock stays right.

use std::path::{Path, PathBuf};

pub(crate) struct NodeClock {
    library: &'static str,
    /// The processes read from it how far their clock is ahead.
    file: PathBuf,
}

impl NodeClock {
    /// A clock that is right at first; `None` without libfaketime.
    pub(crate) fn new(dir: &Path) -> Option<Self> {
        let clock = Self { library: libfaketime()?, file: dir.join("clock") };
        clock.set_ahead(0);
        Some(clock)
    }

    pub(crate) fn set_ahead(&self, seconds: u64) {
        // The file is replaced whole, because a process may read it at any moment.
        let next = self.file.with_extension("next");
        std::fs::write(&next, format!("+{seconds}\n")).unwrap();
        std::fs::rename(next, &self.file).unwrap();
    }

    /// The variables that give a process this clock.
    pub(crate) fn environment(&self) -> Vec<(String, String)> {
        let variables = [
            ("LD_PRELOAD", self.library),
            ("FAKETIME_TIMESTAMP_FILE", self.file.to_str().unwrap()),
            ("FAKETIME_NO_CACHE", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }
}

/// The path of the library. Without it a test is skipped, or fails in CI.
fn libfaketime() -> Option<&'static str> {
    let places = ["/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1", "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1"];
    let found = places.into_iter().find(|path| Path::new(path).exists());
    if found.is_none() {
        assert!(std::env::var_os("CI").is_none(), "libfaketime is not installed; CI has to have it");
        println!("skipped: libfaketime is not installed (`cargo xtask setup` installs it)");
    }
    found
}
