//! The member `allowed_envs` of app-compose.json.
//!
//! The host can encrypt an environment of its own, so this measured list is the only limit on the variables that an app receives.
//! Source: dstack/0.6.7.md §11.

use std::collections::BTreeMap;

use crate::error::{EnvironmentError, limit};
use crate::rule::Rule;

const ENTRIES_MAX: usize = 2048;
const NAME_BYTES_MAX: usize = 255;

/// The permitted names, each with all rules that its value must satisfy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AllowedEnvs(BTreeMap<String, Vec<Rule>>);

impl AllowedEnvs {
    /// Parses entries of the forms `NAME` and `NAME: rule`.
    pub fn parse(entries: &[impl AsRef<str>]) -> Result<Self, EnvironmentError> {
        limit("an allowed_envs list", entries.len(), ENTRIES_MAX)?;
        let mut names = BTreeMap::<String, Vec<Rule>>::new();
        for entry in entries.iter().map(AsRef::as_ref) {
            let Some((name, rule)) = entry.split_once(':') else {
                // Otherwise `PORT=int` would pass for a name.
                require_name(entry)?;
                names.entry(entry.to_owned()).or_default();
                continue;
            };
            // A rule under a misspelt name, such as `PORT : int?`, would restrict nothing.
            require_name(name)?;
            let rule = Rule::parse(rule.trim_start()).map_err(|error| EnvironmentError::Rule { name: name.to_owned(), error })?;
            names.entry(name.to_owned()).or_default().push(rule);
        }
        Ok(Self(names))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Applies every rule. An unset variable counts as empty, so that the host cannot evade a rule by omitting the variable.
    pub(crate) fn check<'a>(&self, value_of: impl Fn(&str) -> Option<&'a str>) -> Result<(), EnvironmentError> {
        let violated = self.0.iter().find(|(name, rules)| rules.iter().any(|rule| !rule.accepts(value_of(name).unwrap_or(""))));
        match violated.map(|(name, _)| name.clone()) {
            None => Ok(()),
            Some(name) if value_of(&name).is_some() => Err(EnvironmentError::Value { name }),
            Some(name) => Err(EnvironmentError::Unset { name }),
        }
    }
}

/// Refuses anything but the name of a shell variable.
fn require_name(name: &str) -> Result<(), EnvironmentError> {
    limit("a name", name.len(), NAME_BYTES_MAX)?;
    let begins = name.bytes().next().is_some_and(|byte| !byte.is_ascii_digit());
    let is_name = begins && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if is_name { Ok(()) } else { Err(EnvironmentError::Name { name: name.to_owned() }) }
}
