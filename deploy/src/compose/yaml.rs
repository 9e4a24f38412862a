//! Parsing of YAML with a limit on what its aliases expand to, and the search for a key's line.

use std::cell::Cell;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use crate::DeployError;

/// Limit on the expanded document: the bytes of its strings, and [`NODE_BYTES`] for each node.
const EXPANDED_BYTES_MAX: usize = 16 << 20;
const NODE_BYTES: usize = 64;

/// Parses one document, with its aliases and merge keys applied.
pub(super) fn parse(text: &str) -> Result<Value, DeployError> {
    let wrong = |error: serde_yaml_ng::Error| DeployError::Compose {
        line: error.location().map(|location| location.line()),
        why: format!("not YAML: {error}"),
        fix: "correct the file; `docker compose config` checks it too",
    };
    Budget(&Cell::new(EXPANDED_BYTES_MAX)).deserialize(serde_yaml_ng::Deserializer::from_str(text)).map_err(wrong)?;
    let document: serde_yaml_ng::Value = serde_yaml_ng::from_str(text).map_err(wrong)?;
    let mut document = serde_json::to_value(document).map_err(|error| wrong(serde_yaml_ng::Error::custom(error)))?;
    merge(&mut document).ok_or_else(|| wrong(serde_yaml_ng::Error::custom("`<<` takes a mapping or a list of them")))?;
    Ok(document)
}

/// Applies merge keys, innermost first. The library's own function leaves those of a merged mapping, and Docker does not.
fn merge(value: &mut Value) -> Option<()> {
    match value {
        Value::Array(items) => items.iter_mut().try_for_each(merge),
        Value::Object(members) => {
            members.values_mut().try_for_each(merge)?;
            let Some(merged) = members.shift_remove("<<") else { return Some(()) };
            for other in merged.as_array().map_or(std::slice::from_ref(&merged), Vec::as_slice) {
                other.as_object()?.iter().for_each(|(key, value)| _ = members.entry(key).or_insert_with(|| value.clone()));
            }
            Some(())
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Some(()),
    }
}

/// The line of the deepest key of `path` that the text has in block style.
pub(super) fn line_of(text: &str, path: &[&str]) -> Option<usize> {
    let (mut wanted, mut found) = (path.iter().peekable(), None);
    // The indentation of the key that was found last, and that of its children.
    let (mut outer, mut inner) = (None, None);
    for (number, line) in (1..).zip(text.lines()) {
        let (content, Some(key)) = (line.trim_start(), wanted.peek()) else { break };
        let indentation = line.len() - content.len();
        if content.is_empty() || content.starts_with('#') {
            continue;
        }
        if Some(indentation) <= outer && !content.starts_with('-') {
            break;
        }
        let name = content.split_once(':').map(|(name, _)| name.trim().trim_matches(['"', '\'']));
        if indentation == *inner.get_or_insert(indentation) && name == Some(key) {
            (found, outer, inner) = (Some(number), Some(indentation), None);
            wanted.next();
        }
    }
    found
}

/// Walks a document without keeping it, and fails once the bytes are spent.
#[derive(Clone, Copy)]
struct Budget<'a>(&'a Cell<usize>);

impl Budget<'_> {
    fn spend<E: Error>(self, bytes: usize) -> Result<(), E> {
        let exploded = || E::custom(format!("its aliases expand to more than {EXPANDED_BYTES_MAX} bytes"));
        self.0.get().checked_sub(NODE_BYTES + bytes).map(|left| self.0.set(left)).ok_or_else(exploded)
    }
}

impl<'de> DeserializeSeed<'de> for Budget<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Budget<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value without a tag")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.spend(text.len())
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<(), E> {
        self.spend(0)
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<(), E> {
        self.spend(0)
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<(), E> {
        self.spend(0)
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<(), E> {
        self.spend(0)
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.spend(0)
    }

    fn visit_none<E: Error>(self) -> Result<(), E> {
        self.spend(0)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(self)?.is_some() {}
        self.spend(0)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        while members.next_entry_seed(self, self)?.is_some() {}
        self.spend(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_that_explode_are_refused() {
        let deep: String = (1..12).map(|level| format!("a{level}: &a{level} [{}]\n", format!("*a{},", level - 1).repeat(9))).collect();
        assert!(parse(&format!("a0: &a0 x\n{deep}")).is_err());
        let wide = format!("a: &a {}\nb: [{}]\n", "x".repeat(100_000), "*a,".repeat(1000));
        assert!(parse(&wide).unwrap_err().to_string().contains("its aliases expand to more than"));
    }

    #[test]
    fn merge_keys_are_applied_at_every_depth() {
        let document = parse("a: &a {x: 1, y: 1}\nb: &b {<<: *a}\nc: {<<: [*b, {x: 3, z: 3}], y: 2}\n").unwrap();
        assert_eq!(document["c"], serde_json::json!({"x": 1, "y": 2, "z": 3}));
    }

    #[test]
    fn a_key_is_found_below_its_own_parents() {
        let text =
            "services:\n  a:\n    depends_on:\n      b:\n    pid: host\n  # note\n  \"b\":\n    pid: host\n  c: {pid: host}\npid: 1\n";
        assert_eq!(["a", "b", "c", "d"].map(|name| line_of(text, &["services", name, "pid"])), [Some(5), Some(8), Some(9), Some(1)]);
    }
}
