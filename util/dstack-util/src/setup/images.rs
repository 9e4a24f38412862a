//! Validation of the host's registry mirror against the app's image references.
//!
//! The host's `.sys-config.json` may name a mirror. For a tag, the mirror could serve any image without changing the compose hash; for a
//! digest, only the right one. So a mirror is accepted only if every image has a digest. An image that cannot be determined counts as
//! having none.
//!
//! Source: Compose Specification (`image`, `build`, `extends`, `include`, volumes of type `image`); OCI image references.

use serde_yaml_ng::{Mapping, Value};

use super::compose::Compose;

/// Most images listed in an error.
const SHOWN_MAX: usize = 10;

/// A rejected mirror. Either the compose file or the host's configuration has to change.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImagesError {
    /// Some images are not pinned by digest.
    #[error(
        "the host names a mirror for images (docker_registry), which could serve others than the app's author means: name each image by its \
         digest (name@sha256:…) in docker_compose_file, or take the mirror out of .sys-config.json; not by digest: {}",
        .images.join(", ")
    )]
    NotByDigest {
        /// `service: image`.
        images: Vec<String>,
    },
    /// The compose file cannot be read.
    #[error("the host names a mirror for images (docker_registry), and docker_compose_file does not say which are used: {reason}")]
    Unreadable { reason: String },
}

/// A mirror that the container engine may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mirror(String);

impl Mirror {
    /// Validates the host's mirror; `None` if `url` is empty.
    pub fn of_host(url: &str, compose: &Compose) -> Result<Option<Self>, ImagesError> {
        if url.is_empty() {
            return Ok(None);
        }
        if compose.runner == "bash" {
            return Err(ImagesError::Unreadable { reason: "runner bash starts what its script names".to_owned() });
        }
        let mut images = not_by_digest(&compose.docker_compose_file).map_err(|reason| ImagesError::Unreadable { reason })?;
        images.truncate(SHOWN_MAX);
        if images.is_empty() { Ok(Some(Self(url.to_owned()))) } else { Err(ImagesError::NotByDigest { images }) }
    }

    #[must_use]
    pub fn url(&self) -> &str {
        &self.0
    }
}

/// Lists the images that a compose file does not pin by digest.
fn not_by_digest(yaml: &str) -> Result<Vec<String>, String> {
    let mut document: Value = serde_yaml_ng::from_str(yaml).map_err(|error| error.to_string())?;
    document.apply_merge().map_err(|error| error.to_string())?;
    let services = document.get("services").and_then(Value::as_mapping).ok_or("it has no services")?;
    let mut found = Vec::new();
    if document.get("include").is_some() {
        found.push("include: another file".to_owned());
    }
    for (name, service) in services {
        let name = name.as_str().unwrap_or("?");
        let service = service.as_mapping().ok_or_else(|| format!("service {name} is no mapping"))?;
        found.extend(of_service(service).into_iter().map(|image| shown(&format!("{name}: {image}"))));
    }
    Ok(found)
}

fn of_service(service: &Mapping) -> Vec<String> {
    let mut found = Vec::new();
    if service.contains_key("build") {
        found.push("built here".to_owned());
    }
    if service.get("extends").is_some_and(|extends| extends.get("file").is_some()) {
        found.push("extends another file".to_owned());
    }
    match service.get("image").map(Value::as_str) {
        Some(Some(image)) if is_by_digest(image) => {}
        Some(image) => found.push(image.unwrap_or("image is no text").to_owned()),
        // The extended service is in the same file and is checked on its own.
        None if service.contains_key("extends") || service.contains_key("build") => {}
        None => found.push("no image".to_owned()),
    }
    let volumes = service.get("volumes").and_then(Value::as_sequence).into_iter().flatten();
    let mounted = volumes.filter(|volume| volume.get("type").and_then(Value::as_str) == Some("image"));
    let sources = mounted.map(|volume| volume.get("source").and_then(Value::as_str).unwrap_or_default());
    found.extend(sources.filter(|source| !is_by_digest(source)).map(str::to_owned));
    found
}

/// Matches `name@sha256:…`. Variables in the name are harmless, since the digest ends the reference.
fn is_by_digest(image: &str) -> bool {
    let digits = [("@sha256:", 64), ("@sha512:", 128)].into_iter().find_map(|(mark, length)| Some((image.rsplit_once(mark)?.1, length)));
    digits.is_some_and(|(digits, length)| digits.len() == length && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')))
}

fn shown(text: &str) -> String {
    text.chars().take(200).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIRROR: &str = "http://mirror.of.the.host";

    fn checked(runner: &str, yaml: &str) -> Result<Option<Mirror>, ImagesError> {
        let document = serde_json::json!({ "manifest_version": 2, "runner": runner, "docker_compose_file": yaml });
        Mirror::of_host(MIRROR, &Compose::parse(document.to_string().as_bytes()).unwrap())
    }

    fn named(yaml: &str) -> Vec<String> {
        match checked("docker-compose", yaml) {
            Err(ImagesError::NotByDigest { images }) => images,
            other => panic!("{yaml}: {other:?}"),
        }
    }

    #[test]
    fn a_mirror_is_used_where_every_image_is_named_by_digest() {
        let digest = format!("sha256:{}", "0f".repeat(32));
        let yaml = format!(
            "x-base: &base {{ image: \"redis@{digest}\" }}\nservices:\n  db: {{ image: \"postgres:17@{digest}\" }}\n  cache: {{ <<: *base }}\n  \
             web:\n    image: ${{REGISTRY}}/web@{digest}\n    volumes: [\"data:/data\", {{ type: image, source: \"files@{digest}\", target: /f }}]\n  \
             more: {{ extends: {{ service: web }} }}\n"
        );
        assert_eq!(checked("docker-compose", &yaml).unwrap().unwrap().url(), MIRROR);
        assert!(checked("docker-compose", "services: {}").unwrap().is_some());
    }

    #[test]
    fn each_image_whose_content_is_open_is_named() {
        let digest = "0f".repeat(32);
        assert_eq!(named("services: { db: { image: \"postgres:16\" }, web: { image: nginx } }"), ["db: postgres:16", "web: nginx"]);
        for image in [
            "a@sha256:",
            &format!("a@sha256:{}", &digest[1..]),
            &format!("a@sha256:{}", digest.to_uppercase()),
            &format!("a@sha256:{digest}$TAG"),
            &format!("a:sha256-{digest}"),
            "${IMAGE}",
        ] {
            assert_eq!(named(&format!("services: {{ a: {{ image: \"{image}\" }} }}")), [format!("a: {image}")]);
        }
        assert_eq!(named("x: &x { image: redis }\nservices: { a: { <<: *x } }"), ["a: redis"]);
        assert_eq!(named("services: { a: { build: . } }"), ["a: built here"]);
        assert_eq!(named("services: { a: { extends: { file: b.yml, service: b } } }"), ["a: extends another file"]);
        assert_eq!(named("services: { a: {} }"), ["a: no image"]);
        assert_eq!(named("services: { a: { image: [b] } }"), ["a: image is no text"]);
        assert_eq!(named("include: [oci://x]\nservices: {}"), ["include: another file"]);
        let mounted = format!("services: {{ a: {{ image: \"a@sha256:{digest}\", volumes: [{{ type: image, source: files }}] }} }}");
        assert_eq!(named(&mounted), ["a: files"]);
        let many = (0..50).map(|number| format!("  s{number}: {{ image: i{number} }}\n")).collect::<String>();
        assert_eq!(named(&format!("services:\n{many}")).len(), SHOWN_MAX);
    }

    #[test]
    fn what_cannot_be_read_is_refused_only_where_there_is_a_mirror() {
        for yaml in ["", "services: [", "[]", "services: { a: b }", "services: {}\n---\nservices: { a: { image: b } }"] {
            assert!(matches!(checked("docker-compose", yaml), Err(ImagesError::Unreadable { .. })), "{yaml}");
        }
        assert!(matches!(checked("bash", "services: {}"), Err(ImagesError::Unreadable { .. })));
        let compose = Compose::parse(br#"{"manifest_version":2,"docker_compose_file":"["}"#).unwrap();
        assert_eq!(Mirror::of_host("", &compose), Ok(None));
    }
}
