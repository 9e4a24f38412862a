//! Errors of an RPC as a caller receives them, with text and HTTP status, in JSON and protobuf.
//!
//! Source: dstack/kms-api.md §1 (status 400 for every failure; later versions also use 404, 413 and statuses that the method chooses).

use crate::json;

/// An error repeats at most this many characters of an unknown method's name.
const ECHO_CHARS_MAX: usize = 80;

/// Protobuf body of an error.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ProtoError {
    #[prost(string, tag = "1")]
    pub message: String,
}

/// Why a request failed. The caller receives the text of this error.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The method does not exist. The caller's fault: 404.
    #[error("Service not found: {name}")]
    UnknownMethod {
        /// The requested name, shortened.
        name: String,
    },
    /// The HTTP method is neither GET nor POST. The caller's fault: 405.
    #[error("use POST or GET")]
    HttpMethod,
    /// The body is over the limit. The caller's fault: 413.
    #[error("payload too large")]
    TooLarge,
    /// The request does not decode. The caller's fault: 400.
    #[error("request is not well formed: {why}")]
    Malformed {
        /// Where the error is and what was expected there.
        why: String,
    },
    /// The method refuses the request, with a text and a status of its choice (400 unless another fits better).
    #[error("{reason}")]
    Refused {
        status: u16,
        /// The error chain, joined with `": "`.
        reason: String,
    },
}

impl RpcError {
    /// A refusal with status 400.
    pub fn refused(reason: impl ToString) -> Self {
        Self::Refused { status: 400, reason: reason.to_string() }
    }

    pub(crate) fn unknown_method(name: &str) -> Self {
        Self::UnknownMethod { name: name.chars().take(ECHO_CHARS_MAX).collect() }
    }

    #[must_use]
    pub const fn status(&self) -> u16 {
        match self {
            Self::UnknownMethod { .. } => 404,
            Self::HttpMethod => 405,
            Self::TooLarge => 413,
            Self::Malformed { .. } => 400,
            Self::Refused { status, .. } => *status,
        }
    }

    /// The JSON body: indented, ASCII only.
    #[must_use]
    pub fn json_body(&self) -> Vec<u8> {
        format!("{{\n  \"error\": {}\n}}", json::string(&self.to_string())).into_bytes()
    }

    #[must_use]
    pub fn protobuf_body(&self) -> Vec<u8> {
        prost::Message::encode_to_vec(&ProtoError { message: self.to_string() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_of_both_encodings() {
        let error = RpcError::refused("no \"ü\"");
        assert_eq!(error.json_body(), b"{\n  \"error\": \"no \\\"\\u00fc\\\"\"\n}");
        let pretty = format!("{:#}", serde_json::json!({ "error": "x" }));
        assert_eq!(RpcError::refused("x").json_body(), pretty.into_bytes());
        assert_eq!(RpcError::refused("x").protobuf_body(), [0x0a, 1, b'x']);
        let statuses = [RpcError::unknown_method("a"), RpcError::HttpMethod, RpcError::TooLarge, RpcError::refused("")].map(|e| e.status());
        assert_eq!(statuses, [404, 405, 413, 400]);
    }
}
