//! The name of a container image: registry, repository, tag and digest.
//!
//! Source: the grammar of references in the distribution project.

use std::fmt;
use std::io::{self, Read};

use sha2::{Digest as _, Sha256};

const DEFAULT_REGISTRY: &str = "docker.io";

/// A SHA-256 digest, which names a manifest or a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(Sha256::digest(bytes).into())
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let digest = Self(hex::decode(text.strip_prefix("sha256:")?).ok()?.try_into().ok()?);
        (digest.to_string() == text).then_some(digest)
    }
}

/// A reader that hashes what is read.
pub(crate) struct Hashed<R>(R, Sha256);

impl<R> Hashed<R> {
    pub(crate) fn new(reader: R) -> Self {
        Self(reader, Sha256::new())
    }

    pub(crate) fn digest(self) -> Digest {
        Digest(self.1.finalize().into())
    }
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.update(buffer.get(..count).unwrap_or_default());
        Ok(count)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", hex::encode(self.0))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    /// `host` or `host:port`.
    pub(crate) registry: String,
    pub(crate) repository: String,
    pub(crate) tag: String,
    pub digest: Option<Digest>,
    text: String,
}

impl Reference {
    /// Parses `[REGISTRY/]REPOSITORY[:TAG][@sha256:HEX]`, with Docker's defaults.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) => (name, Some(Digest::parse(digest)?)),
            None => (text, None),
        };
        let (name, tag) = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((name, "latest"));
        let is_host = |first: &str| first.contains(['.', ':']) || first == "localhost";
        let (registry, path) = name.split_once('/').filter(|(first, _)| is_host(first)).unwrap_or((DEFAULT_REGISTRY, name));
        let repository = if registry == DEFAULT_REGISTRY && !path.contains('/') { format!("library/{path}") } else { path.to_owned() };
        let is_word = |word: &str, others: &str| {
            word.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
                && word.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
        };
        let is_path = path.split('/').all(|part| is_word(part, "._-")) && path == path.to_ascii_lowercase();
        (text.len() <= 512 && is_path && is_word(registry, ".-:") && is_word(tag, "._-")).then(|| Self {
            registry: registry.to_owned(),
            repository,
            tag: tag.to_owned(),
            digest,
            text: text.to_owned(),
        })
    }

    /// Whether both name the same tag of the same repository.
    pub(crate) fn has_name_of(&self, other: &Self) -> bool {
        (&self.registry, &self.repository, &self.tag) == (&other.registry, &other.repository, &other.tag)
    }

    /// The URL of the repository. As in Docker, a registry on the loopback is reached without TLS.
    pub(crate) fn url(&self) -> String {
        let host = if self.registry == DEFAULT_REGISTRY { "registry-1.docker.io" } else { &self.registry };
        let is_local = matches!(host.split(':').next(), Some("localhost" | "127.0.0.1"));
        format!("{}://{host}/v2/{}", if is_local { "http" } else { "https" }, self.repository)
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_have_dockers_defaults() {
        let digest = Digest([0xab; 32]);
        for (text, url, tag) in [
            ("nginx".to_owned(), "https://registry-1.docker.io/v2/library/nginx", "latest"),
            (format!("a/b:1.2@{digest}"), "https://registry-1.docker.io/v2/a/b", "1.2"),
            ("r.example:5000/a/b".to_owned(), "https://r.example:5000/v2/a/b", "latest"),
            ("localhost:5000/a:v1".to_owned(), "http://localhost:5000/v2/a", "v1"),
        ] {
            let reference = Reference::parse(&text).unwrap();
            assert_eq!((reference.url().as_str(), reference.tag.as_str()), (url, tag));
            assert_eq!(reference.digest, text.contains('@').then_some(digest));
        }
        for text in ["", "Nginx", "a//b", "a/../b", "a:", "a:b?c", "a@sha256:ab", "a@md5:00", "${IMAGE}", "u@r.example/a", "a b"] {
            assert_eq!(Reference::parse(text), None, "{text}");
        }
    }
}
