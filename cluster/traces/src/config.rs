//! Section `[traces]` of a node's or an agent's configuration.

use dstack_http::Uri;
use serde::{Deserialize, Serialize};

/// The checked section.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(try_from = "Raw")]
pub struct TracesConfig {
    endpoint: String,
    sample_ratio: f64,
}

// The ratio is never NaN.
impl Eq for TracesConfig {}

impl TracesConfig {
    /// The URL that spans are posted to.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// The share of requests for which this process begins a trace.
    pub fn sample_ratio(&self) -> f64 {
        self.sample_ratio
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    endpoint: String,
    sample_ratio: Option<f64>,
}

impl TryFrom<Raw> for TracesConfig {
    type Error = String;

    fn try_from(raw: Raw) -> Result<Self, String> {
        let sample_ratio = raw.sample_ratio.unwrap_or(SAMPLE_RATIO);
        if !(0.0..=1.0).contains(&sample_ratio) {
            return Err(format!("traces.sample_ratio: expected 0 to 1, got {sample_ratio}"));
        }
        let is_plain = |uri: &Uri| {
            let has_no_user = uri.authority().is_some_and(|authority| !authority.as_str().contains('@'));
            matches!(uri.scheme_str(), Some("http" | "https")) && has_no_user && uri.query().is_none()
        };
        // The text is not repeated, because it may hold a password.
        let wrong = "traces.endpoint: expected a URL like http://collector:4318, without user or query";
        let uri = raw.endpoint.parse::<Uri>().ok().filter(is_plain).ok_or(wrong)?;
        let endpoint = if uri.path() == "/" { format!("{}/v1/traces", raw.endpoint.trim_end_matches('/')) } else { raw.endpoint };
        Ok(Self { endpoint, sample_ratio })
    }
}

const SAMPLE_RATIO: f64 = 0.1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_section_is_completed_and_checked() {
        let read = |text: &str| toml::from_str::<TracesConfig>(text).map_err(|error| error.message().to_owned());
        let config = read("endpoint = 'http://collector:4318/'").unwrap();
        assert_eq!((config.endpoint(), config.sample_ratio()), ("http://collector:4318/v1/traces", SAMPLE_RATIO));
        let config = read("endpoint = 'https://collector/otlp'\nsample_ratio = 1").unwrap();
        assert_eq!((config.endpoint(), config.sample_ratio()), ("https://collector/otlp", 1.0));
        for endpoint in ["collector:4318", "ftp://collector", "http://me:hunter2@collector", "http://collector/?key=hunter2"] {
            let error = read(&format!("endpoint = '{endpoint}'")).unwrap_err();
            assert!(error.starts_with("traces.endpoint") && !error.contains("hunter2"), "{error}");
        }
        for ratio in ["-0.1", "1.5", "nan"] {
            assert!(read(&format!("endpoint = 'http://collector'\nsample_ratio = {ratio}")).unwrap_err().contains("sample_ratio"));
        }
    }
}
