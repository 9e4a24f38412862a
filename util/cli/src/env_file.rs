//! The variables that `dstack env seal` encrypts.
//!
//! Owns: the two input formats, and the check against the compose file that the guest will repeat.
//! Never: quotes the input in a message, except for names that the compose file allows.

use std::collections::BTreeMap;

use dstack_env::{AllowedEnvs, Environment, plaintext};
use dstack_secret::SecretBytes;
use serde_json::Value;

use crate::failure::Failure;

/// Parses `allowed_envs` of an app-compose.json.
pub(crate) fn allowed_envs(compose: &Value) -> Result<AllowedEnvs, Failure> {
    let wrong = |why: String| Failure::wrong(why, "write each entry as NAME or as `NAME: rule`, such as `PORT: int(1..=65535)`");
    let entries: Option<Vec<String>> = serde_json::from_value(compose.get("allowed_envs").cloned().unwrap_or_default())
        .map_err(|error| wrong(format!("allowed_envs: {error}")))?;
    AllowedEnvs::parse(&entries.unwrap_or_default()).map_err(|error| wrong(error.to_string()))
}

/// Returns the plaintext to seal, and the environment that the guest will make of it.
pub(crate) fn parse(file: &[u8], allowed: &AllowedEnvs) -> Result<(SecretBytes, Environment), Failure> {
    let malformed = |what: String| Failure::wrong(what, "write lines of NAME=value, or one JSON object of strings");
    let file = std::str::from_utf8(file).map_err(|_| malformed("the env file is not UTF-8".to_owned()))?;
    let hint = "compare the env file with allowed_envs of app-compose.json";
    let text = if file.trim_start().starts_with('{') {
        let variables: BTreeMap<String, String> =
            serde_json::from_str(file).map_err(|error| malformed(format!("line {} of the env file is invalid", error.line())))?;
        plaintext(variables.iter().map(|(name, value)| (name.as_str(), value.as_str())))
    } else {
        let lines = file.lines().map(str::trim_start).zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
        let pairs = lines.map(|(line, number)| match line.split_once('=') {
            Some((name, value)) if allowed.contains(name) => Ok((name, value)),
            Some(_) => Err(Failure::wrong(format!("allowed_envs lacks the variable of line {number}, which the guest would drop"), hint)),
            None => Err(malformed(format!("line {number} of the env file has no `=`"))),
        });
        plaintext(pairs.collect::<Result<Vec<_>, _>>()?)
    };
    let environment = Environment::parse(&text, allowed).map_err(|error| Failure::wrong(error.to_string(), hint))?;
    match environment.skipped_count() {
        0 => Ok((text, environment)),
        count => Err(Failure::wrong(format!("allowed_envs lacks {count} of the variables, which the guest would drop"), hint)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_guest_accepts_is_sealed() {
        let allowed = allowed_envs(&serde_json::json!({ "allowed_envs": ["KEY", "PORT: int"] })).unwrap();
        let text = |file: &str| parse(file.as_bytes(), &allowed).map(|(text, _)| text);
        assert_eq!(text("# note\r\n\n KEY=\"a=b\" #\r\nPORT=1"), Ok(plaintext([("KEY", "\"a=b\" #"), ("PORT", "1")])));
        assert_eq!(text(r#"{"KEY":"a\nb","PORT":"1"}"#), Ok(plaintext([("KEY", "a\nb"), ("PORT", "1")])));
        for (file, words) in [
            ("PORT=s3cret", "value of PORT"),
            ("KEY=s3cret", "PORT is not set"),
            ("PORT=1\ns3cret", "line 2"),
            ("PORT=1\ns3cret==", "lacks the variable of line 2"),
            (r#"{"PORT":["s3cret"]}"#, "line 1"),
        ] {
            let failure = format!("{:?}", text(file).unwrap_err());
            assert!(failure.contains(words) && !failure.contains("s3cret"), "{failure}");
        }
    }
}
