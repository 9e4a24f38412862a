//! The folder that `dstack build` or `dstack deploy` writes, and its comparison with a repeated build.
//!
//! Never: leaves a part of a new build beside an old one; takes an input from a folder that it compares.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use dstack_deploy::{IDENTITY_FILE, OutputFile};
use serde_json::Value;

use crate::app::document::FILE_BYTES_MAX;
use crate::failure::Failure;
use crate::files;

pub(crate) struct OutputFolder<'a> {
    pub(crate) path: &'a Path,
    /// All that a build may write, so that a later one removes what it no longer has. The first is [`IDENTITY_FILE`].
    pub(crate) own: &'static [&'static str],
    /// A member of [`IDENTITY_FILE`] that only this kind of build has.
    pub(crate) mark: &'static str,
}

impl OutputFolder<'_> {
    /// `Null` if the folder has no readable [`IDENTITY_FILE`].
    pub(crate) fn identity(&self) -> Value {
        let path = Some(self.path.join(IDENTITY_FILE)).filter(|path| path.symlink_metadata().is_ok_and(|file| file.is_file()));
        path.and_then(|path| serde_json::from_slice(&files::read(&path, FILE_BYTES_MAX).ok()?).ok()).unwrap_or_default()
    }

    /// Refuses a folder in which a build would replace what it did not make.
    pub(crate) fn require_own(&self) -> Result<(), Failure> {
        let is_build = self.identity().get(self.mark).is_some();
        match self.own.iter().find(|name| !is_build && self.path.join(name).exists()) {
            Some(name) => Err(Failure::usage(format!("{} has {name}, and is no earlier build", self.path.display()), "name another --out")),
            None => Ok(()),
        }
    }

    /// Writes all into a hidden folder first, so that a full disk leaves the earlier build as it was.
    pub(crate) fn write(&self, files: &[OutputFile]) -> Result<(), Failure> {
        let (out, new, old) = (self.path, self.path.join(".new"), self.path.join(".old"));
        let clear = || [&new, &old].map(fs::remove_dir_all);
        let write_all = || -> std::io::Result<()> {
            for file in files {
                let path = new.join(&file.path);
                path.parent().map(fs::create_dir_all).transpose()?;
                fs::write(&path, &file.content)?;
                fs::set_permissions(&path, fs::Permissions::from_mode(if file.path.ends_with(".sh") { 0o755 } else { 0o644 }))?;
                fs::File::open(&path)?.sync_all()?;
            }
            fs::create_dir(&old)?;
            let leave = self.own.iter().map(|name| (out, old.as_path(), name));
            leave
                .chain(self.own.iter().rev().map(|name| (new.as_path(), out, name)))
                .filter(|(from, _, name)| from.join(name).exists())
                .try_for_each(|(from, to, name)| fs::rename(from.join(name), to.join(name)))
        };
        let (_, written, _) = (clear(), write_all(), clear());
        written.map_err(|error| {
            Failure::unable(format!("cannot write {}: {error}", out.display()), "check its free space and its permissions")
        })
    }

    /// Requires that the folder has exactly `files`, apart from the paths that `may_vary`. The error shows the `members` of
    /// [`IDENTITY_FILE`] that differ.
    pub(crate) fn compare(&self, files: &[OutputFile], may_vary: impl Fn(&str) -> bool, members: &[&str]) -> Result<(), Failure> {
        let mut found = BTreeMap::new();
        let unreadable = |error| Failure::unable(format!("cannot read {}: {error}", self.path.display()), "check the path");
        self.list("", &mut found).map_err(unreadable)?;
        let mut different = Vec::new();
        for OutputFile { path, content } in files {
            let is_equal = || may_vary(path) || files::read(&self.path.join(path), content.len()).is_ok_and(|old| old == *content);
            if found.remove(path) != Some(true) || !is_equal() {
                different.push(path.clone());
            }
        }
        different.extend(found.into_keys().filter(|path| !may_vary(path)).take(20));
        if different.is_empty() {
            return Ok(());
        }
        let (mut what, theirs, ours) = (format!("this build differs in {}", different.join(", ")), self.identity(), identity_of(files));
        for member in members {
            describe(member, theirs.get(member).unwrap_or(&Value::Null), ours.get(member).unwrap_or(&Value::Null), &mut what);
        }
        Err(Failure::wrong(what, "agree on the inputs with its author; until the builds are equal, do not approve it"))
    }

    /// Lists what is in the folder `prefix` and in those of a build, and whether each is a regular file.
    fn list(&self, prefix: &str, found: &mut BTreeMap<String, bool>) -> std::io::Result<()> {
        for entry in fs::read_dir(self.path.join(prefix))? {
            let entry = entry?;
            let (path, kind) = (format!("{prefix}{}", entry.file_name().to_string_lossy()), entry.file_type()?);
            if kind.is_dir() && self.own.contains(&path.as_str()) {
                self.list(&format!("{path}/"), found)?;
            } else {
                found.insert(path, kind.is_file());
            }
        }
        Ok(())
    }
}

/// The content of [`IDENTITY_FILE`], which is the last file of a build.
pub(crate) fn identity_of(files: &[OutputFile]) -> Value {
    files.last().and_then(|file| serde_json::from_slice(&file.content).ok()).unwrap_or_default()
}

/// Adds a line for each of our values that they record differently.
fn describe(name: &str, theirs: &Value, ours: &Value, text: &mut String) {
    match ours.as_object() {
        Some(members) => {
            members.iter().for_each(|(key, ours)| describe(&format!("{name}.{key}"), theirs.get(key).unwrap_or(&Value::Null), ours, text))
        }
        None if theirs != ours => *text += &format!("\n  {name}: theirs {:.200}, ours {ours}", theirs.to_string()),
        None => {}
    }
}
