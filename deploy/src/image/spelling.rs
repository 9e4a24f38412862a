//! Refusal of JSON that other tools would read differently.
//!
//! Docker, containerd and scanners use Go's decoder, which ignores the case of a member's name and keeps the last match. Ours matches
//! exactly. A manifest with `layers` and then `Layers` would be one image to a reviewer, and another in the enclave.

use serde_json::Value;

/// The members that are read of an index or a manifest, at any depth.
pub(super) const OF_MANIFEST: &[&str] =
    &["mediaType", "manifests", "config", "layers", "digest", "size", "platform", "os", "architecture", "variant"];
/// Those of an image's configuration.
pub(super) const OF_CONFIGURATION: &[&str] = &[
    "os",
    "architecture",
    "variant",
    "rootfs",
    "diff_ids",
    "config",
    "Entrypoint",
    "Cmd",
    "Env",
    "WorkingDir",
    "User",
    "Volumes",
    "Healthcheck",
    "Test",
    "Interval",
    "Timeout",
    "StartPeriod",
    "Retries",
];

/// Finds a member that Go takes for one of `names`, and that is spelt differently. Returns both spellings.
///
/// Exact duplicates need no search, because serde refuses them.
pub(super) fn alias<'a>(value: &'a Value, names: &[&'static str]) -> Option<(&'a str, &'static str)> {
    match value {
        Value::Array(items) => items.iter().find_map(|item| alias(item, names)),
        Value::Object(members) => members.iter().find_map(|(key, member)| {
            let name = *names.iter().find(|name| key.chars().map(fold).eq(name.chars().map(fold)))?;
            match name {
                _ if key != name => Some((key.as_str(), name)),
                // Its keys are paths.
                "Volumes" => None,
                _ => alias(member, names),
            }
        }),
        _ => None,
    }
}

/// Unicode's simple case folding, for the characters that it makes equal to an ASCII letter.
const fn fold(c: char) -> char {
    match c {
        '\u{17f}' => 's',
        '\u{212a}' => 'k',
        _ => c.to_ascii_lowercase(),
    }
}
