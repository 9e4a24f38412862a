//! Strict decoder for PEM certificate chains.
//!
//! Source: RFC 7468, the strict form, with LF or CRLF line ends; quotes may pad the text with NULs.

use base64::{Engine, engine::general_purpose::STANDARD};

use crate::AttestError;
use crate::wire::CERTIFICATE_BYTES_MAX;

/// Maximum number of certificates a chain may hold: leaf, intermediate, root, and one more to be refused by name.
const CERTIFICATES_MAX: usize = 4;
/// Longest PEM text: four certificates of 3 KiB.
const PEM_BYTES_MAX: usize = 16 * 1024;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// Decodes a PEM text that contains exactly one certificate and nothing else.
///
/// Code that verifies a certificate and code that later uses it must both decode it here. Lenient parsers can extract different
/// certificates from the same text.
///
/// # Errors
/// Classes `parse.*`.
pub fn certificate_of_pem(text: &str) -> Result<Vec<u8>, AttestError> {
    const PART: &str = "PEM certificate";
    let mut certificates = read(text.as_bytes(), PART, 2 * CERTIFICATE_BYTES_MAX)?;
    match (certificates.pop(), certificates.is_empty()) {
        (Some(one), true) => Ok(one),
        _ => Err(AttestError::Malformed { part: PART, why: "not one certificate" }),
    }
}

/// Decodes a PEM chain of at most four certificates and 16 KiB into DER, in order. `chain` names the input in errors.
///
/// # Errors
/// Classes `parse.*`.
pub fn certificates(text: &[u8], chain: &'static str) -> Result<Vec<Vec<u8>>, AttestError> {
    read(text, chain, PEM_BYTES_MAX)
}

fn read(text: &[u8], chain: &'static str, limit_bytes: usize) -> Result<Vec<Vec<u8>>, AttestError> {
    let malformed = |why| AttestError::Malformed { part: chain, why };
    if text.len() > limit_bytes {
        return Err(AttestError::Length { part: chain, length_bytes: text.len(), limit_bytes });
    }
    let mut rest = std::str::from_utf8(text).map_err(|_| malformed("not text"))?.trim_end_matches('\0').trim_ascii();
    let mut certificates = Vec::new();
    while !rest.is_empty() {
        if certificates.len() == CERTIFICATES_MAX {
            return Err(AttestError::PathLength { chain, count: CERTIFICATES_MAX + 1 });
        }
        let body = rest.strip_prefix(BEGIN).ok_or_else(|| malformed("no certificate begins where one should"))?;
        let (base64, after) = body.split_once(END).ok_or_else(|| malformed("a certificate does not end"))?;
        let mut joined = String::with_capacity(base64.len());
        joined.extend(base64.split_ascii_whitespace());
        certificates.push(STANDARD.decode(joined).map_err(|_| malformed("a certificate is not base64"))?);
        rest = after.trim_ascii_start();
    }
    Ok(certificates)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_two_certificates_and_their_padding() {
        let text = "-----BEGIN CERTIFICATE-----\nAQI=\n-----END CERTIFICATE-----\n-----BEGIN CERTIFICATE-----\r\nAw==\r\n-----END CERTIFICATE-----\n\0\0";
        assert_eq!(certificates(text.as_bytes(), "test"), Ok(vec![vec![1, 2], vec![3]]));
    }

    #[test]
    fn refuses_text_between_certificates() {
        let text = "-----BEGIN CERTIFICATE-----\nAQI=\n-----END CERTIFICATE-----\nhello";
        let error = AttestError::Malformed { part: "test", why: "no certificate begins where one should" };
        assert_eq!(certificates(text.as_bytes(), "test"), Err(error));
    }

    #[test]
    fn a_text_is_one_certificate_or_none() {
        let block = |content: &str| format!("-----BEGIN CERTIFICATE-----\n{content}\n-----END CERTIFICATE-----\n");
        assert_eq!(certificate_of_pem(&block("AQI=")), Ok(vec![1, 2]));
        for text in
            [block("AQI=") + &block("Aw=="), format!(" {}{}", block("AQI="), block("Aw==")), format!("x\n{}", block("AQI=")), String::new()]
        {
            assert!(certificate_of_pem(&text).is_err(), "{text}");
        }
    }

    #[test]
    fn refuses_a_fifth_certificate() {
        let text = "-----BEGIN CERTIFICATE-----\nAQI=\n-----END CERTIFICATE-----\n".repeat(5);
        assert_eq!(certificates(text.as_bytes(), "test"), Err(AttestError::PathLength { chain: "test", count: 5 }));
    }
}
