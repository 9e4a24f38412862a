//! The variables of an app: the plaintext of both encrypted formats, and the two files that the app reads.
//!
//! Source: dstack/util-and-deploy.md §6; dstack/0.6.7.md §11.

use std::collections::BTreeMap;

use dstack_secret::SecretBytes;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::allowed::AllowedEnvs;
use crate::error::{EnvironmentError, limit};

const ITEMS_MAX: usize = 1024;
/// Linux's `MAX_ARG_STRLEN`, which applies to `NAME=value` with its terminator.
const VARIABLE_BYTES_MAX: usize = 128 << 10;
/// Names and values together, bytes.
const TOTAL_BYTES_MAX: usize = 1 << 20;

/// Variables that the measured compose file permits.
pub struct Environment {
    variables: BTreeMap<String, Zeroizing<String>>,
    skipped_count: usize,
}

impl Environment {
    /// Reads the decrypted text. Variables that are not allowed are left out, and the last of several values for one name counts.
    pub fn parse(text: &SecretBytes, allowed: &AllowedEnvs) -> Result<Self, EnvironmentError> {
        let document: Document<WipedText> = text.expose(|text| serde_json::from_slice(text)).map_err(|_| EnvironmentError::Form)?;
        limit("variables", document.env.len(), ITEMS_MAX)?;
        let (mut variables, mut total, mut skipped_count) = (BTreeMap::new(), 0usize, 0);
        for Pair { key, value: WipedText(value) } in document.env {
            if !allowed.contains(&key) {
                skipped_count += 1;
                continue;
            }
            // systemd ignores a file with such a character, so the app would start without its mandatory variables.
            if value.chars().any(|c| matches!(c, '\0' | '\u{fdd0}'..='\u{fdef}') || u32::from(c) & 0xfffe == 0xfffe) {
                return Err(EnvironmentError::Character { name: key });
            }
            let have_bytes = key.len().saturating_add(single_line(&value).len()).saturating_add(2);
            if have_bytes > VARIABLE_BYTES_MAX {
                return Err(EnvironmentError::Long { name: key, have_bytes, limit_bytes: VARIABLE_BYTES_MAX });
            }
            total = total.saturating_add(key.len()).saturating_add(value.len());
            limit("names and values", total, TOTAL_BYTES_MAX)?;
            variables.insert(key, value);
        }
        allowed.check(|name| variables.get(name).map(|value| value.as_str()))?;
        // The app may read either file, so the rules must hold for both forms of a value.
        let single_lines: BTreeMap<_, _> = variables.iter().map(|(name, value)| (name.as_str(), single_line(value))).collect();
        allowed.check(|name| single_lines.get(name).map(|value| value.as_str()))?;
        Ok(Self { variables, skipped_count })
    }

    /// Number of variables that were left out. Their names are not kept, since only allowed names are public.
    #[must_use]
    pub const fn skipped_count(&self) -> usize {
        self.skipped_count
    }

    /// Names of the variables whose line breaks [`Self::lines`] cannot preserve.
    pub fn multiline(&self) -> impl Iterator<Item = &str> {
        self.variables.iter().filter(|(_, value)| value.contains('\n')).map(|(name, _)| name.as_str())
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.variables.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.variables.is_empty()
    }

    /// `.decrypted-env`: for systemd's `EnvironmentFile=`, which has no newlines in values.
    #[must_use]
    pub fn lines(&self) -> SecretBytes {
        let capacity =
            self.variables.iter().map(|(name, value)| name.len().saturating_add(value.len().saturating_mul(2)).saturating_add(4)).sum();
        let mut out = Vec::with_capacity(capacity);
        for (name, value) in &self.variables {
            let quoted = value.chars().any(|c| c.is_whitespace() || r#"|&;<>()$`\"'"#.contains(c));
            out.extend_from_slice(name.as_bytes());
            out.push(b'=');
            out.extend_from_slice(if quoted { b"\"" } else { b"" });
            for byte in value.bytes() {
                match byte {
                    b'\n' => out.extend_from_slice(b"\\n"),
                    b'\\' | b'"' | b'$' | b'`' => out.extend_from_slice(&[b'\\', byte]),
                    _ => out.push(byte),
                }
            }
            out.extend_from_slice(if quoted { b"\"\n" } else { b"\n" });
        }
        SecretBytes::take(out)
    }

    /// `.decrypted-env.json`: an object of text.
    ///
    /// # Panics
    /// Never: text has a JSON form.
    #[must_use]
    pub fn json(&self) -> SecretBytes {
        let texts: BTreeMap<&str, &str> = self.variables.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        SecretBytes::take(serde_json::to_vec(&texts).expect("text has a JSON form"))
    }
}

/// The value as systemd reads it from [`Environment::lines`].
fn single_line(value: &str) -> Zeroizing<String> {
    // A reallocation would leave a copy that is not wiped.
    let mut line = Zeroizing::new(String::with_capacity(value.len().saturating_mul(2)));
    line.extend(value.split('\n').flat_map(|part| ["\\n", part]).skip(1));
    line
}

/// Serializes names and values for encryption.
///
/// # Panics
/// Never: text has a JSON form.
pub fn plaintext<'a>(variables: impl IntoIterator<Item = (&'a str, &'a str)>) -> SecretBytes {
    let env = variables.into_iter().map(|(name, value)| Pair { key: name.to_owned(), value }).collect();
    SecretBytes::take(serde_json::to_vec(&Document { env }).expect("text has a JSON form"))
}

#[derive(Serialize, Deserialize)]
struct Document<V> {
    env: Vec<Pair<V>>,
}

#[derive(Serialize, Deserialize)]
struct Pair<V> {
    key: String,
    value: V,
}

/// Text that is wiped; the `zeroize` crate's own has no `Deserialize` here.
struct WipedText(Zeroizing<String>);

impl<'de> Deserialize<'de> for WipedText {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(Zeroizing::new(String::deserialize(deserializer)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str, allowed: &[&str]) -> Result<Environment, EnvironmentError> {
        Environment::parse(&SecretBytes::take(json.as_bytes().to_vec()), &AllowedEnvs::parse(allowed)?)
    }

    #[test]
    fn every_rule_holds_for_the_value_that_the_app_gets() {
        let allowed = AllowedEnvs::parse(&["WORKERS:int(..=64)", "WORKERS", "WORKERS:  int(2..)", "ZONE: /eu:[a-c]/?", "NOTE"]).unwrap();
        let error = |variables: &[(&str, &str)]| Environment::parse(&plaintext(variables.iter().copied()), &allowed).err();
        let violates = |name: &str| Some(EnvironmentError::Value { name: name.to_owned() });
        assert_eq!(error(&[("WORKERS", "8")]), None);
        assert_eq!(error(&[("WORKERS", "99"), ("WORKERS", "8"), ("ZONE", "eu:b")]), None);
        for value in ["1", "65", ""] {
            assert_eq!(error(&[("WORKERS", "8"), ("WORKERS", value)]), violates("WORKERS"));
        }
        assert_eq!(error(&[("WORKERS", "8"), ("ZONE", "us:b")]), violates("ZONE"));
        assert_eq!(error(&[]), Some(EnvironmentError::Unset { name: "WORKERS".to_owned() }));
    }

    #[test]
    fn what_is_not_allowed_is_left_out_and_values_are_quoted() {
        let json = r#"{"env":[{"key":"B","value":"a b\n\"$x`\\"},{"key":"A","value":"plain"},{"key":"EVIL","value":"1"},{"key":"A","value":"last"}]}"#;
        let environment = parse(json, &["A", "B", "C"]).unwrap();
        environment.lines().expose(|text| assert_eq!(std::str::from_utf8(text).unwrap(), "A=last\nB=\"a b\\n\\\"\\$x\\`\\\\\"\n"));
        environment.json().expose(|text| assert_eq!(text, br#"{"A":"last","B":"a b\n\"$x`\\"}"#));
        assert_eq!((environment.len(), environment.skipped_count()), (2, 1));
        assert!(environment.multiline().eq(["B"]));
    }

    #[test]
    fn limits_and_names() {
        let of = |key: &str, value: &str| serde_json::json!({ "env": [{ "key": key, "value": value }] }).to_string();
        let long = "x".repeat(256);
        assert!(matches!(parse(&of(&long, ""), &[&long]), Err(EnvironmentError::Limit { what: "a name", .. })));
        assert!(parse(&of("A", &"x".repeat(VARIABLE_BYTES_MAX - 3)), &["A"]).is_ok());
        for value in ["x".repeat(VARIABLE_BYTES_MAX - 2), "\n".repeat(VARIABLE_BYTES_MAX / 2)] {
            assert!(matches!(parse(&of("A", &value), &["A"]), Err(EnvironmentError::Long { .. })));
        }
        for entry in ["A=int", "PORT int(1..=5)", "A "] {
            assert_eq!(AllowedEnvs::parse(&[entry]), Err(EnvironmentError::Name { name: entry.to_owned() }));
        }
        assert!(matches!(parse(&of("1A", ""), &["1A"]), Err(EnvironmentError::Name { .. })));
        assert!(matches!(parse(&of("", ""), &[""]), Err(EnvironmentError::Name { .. })));
        let many: Vec<_> = (0..=ITEMS_MAX).map(|_| serde_json::json!({ "key": "A", "value": "" })).collect();
        assert!(matches!(
            parse(&serde_json::json!({ "env": many }).to_string(), &[]),
            Err(EnvironmentError::Limit { what: "variables", .. })
        ));
        let large: Vec<_> = (0..9).map(|i| serde_json::json!({ "key": format!("A{i}"), "value": "x".repeat(120 << 10) })).collect();
        let names: Vec<String> = (0..9).map(|i| format!("A{i}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let refused = parse(&serde_json::json!({ "env": large }).to_string(), &names);
        assert!(matches!(refused, Err(EnvironmentError::Limit { what: "names and values", .. })));
        for bad in ["[]", "{", r#"{"env":{}}"#, r#"{"env":[{"key":1,"value":""}]}"#] {
            assert!(matches!(parse(bad, &[]), Err(EnvironmentError::Form)), "{bad}");
        }
        assert!(matches!(parse(&format!("{{\"env\":{}", "[".repeat(100_000)), &[]), Err(EnvironmentError::Form)));
    }

    #[test]
    fn no_value_evades_the_rules_on_its_way_through_systemd() {
        let allowed = AllowedEnvs::parse(&["A", r"B: /[^\\]*/"]).unwrap();
        let error = |name, value| Environment::parse(&plaintext([(name, value)]), &allowed).err();
        for value in ["x\0", "\u{fdd0}", "\u{fdef}", "\u{fffe}", "\u{ffff}", "\u{1fffe}", "\u{10ffff}"] {
            assert_eq!(error("A", value), Some(EnvironmentError::Character { name: "A".to_owned() }), "{value:?}");
        }
        assert_eq!(error("A", "\r\n\u{fdcf}\u{fdf0}\u{fffd}\u{10000}"), None);
        assert_eq!(error("B", "a\nb"), Some(EnvironmentError::Value { name: "B".to_owned() }));
    }
}
