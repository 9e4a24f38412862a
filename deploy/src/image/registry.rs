//! Anonymous client of container registries.
//!
//! Never: has a password; sends a token to another host; lets a registry send it to plain HTTP or to a private address of another host.
//! Source: OCI distribution specification, "Pull"; the token authentication of the distribution project.

use std::time::Duration;

use dstack_http::{Client, Config, Destinations, HeaderValue, HttpError, Response};
use serde::Deserialize;

use super::reference::Reference;
use crate::DeployError;

const ACCEPT: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
                      application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json, */*";
const REDIRECTS_MAX: usize = 5;
const TOKEN_BYTES_MAX: u64 = 64 * 1024;
const OTHER_WAY: &str = "check the image's name; or copy it with skopeo, which can log in and use a proxy, and give --images";

#[derive(Deserialize)]
struct Token {
    token: Option<String>,
    access_token: Option<String>,
}

/// Fetches `path` below the repository of `image`, such as `blobs/sha256:…`.
pub(super) fn fetch(image: &Reference, path: &str, bytes_max: u64) -> Result<Vec<u8>, DeployError> {
    let registry = Registry { image, url: format!("{}/{path}", image.url()) };
    let mut response = registry.get(&registry.url, None)?;
    if response.status() == 401 {
        response = registry.get(&registry.url, Some(&registry.token(&response)?))?;
    }
    registry.body(response, bytes_max)
}

struct Registry<'a> {
    image: &'a Reference,
    url: String,
}

impl Registry<'_> {
    fn failed(&self, why: impl std::fmt::Display, fix: &'static str) -> DeployError {
        DeployError::unavailable(format!("registry {}", self.image.registry), format!("{why}, for {}", self.image), fix)
    }

    /// Follows redirects.
    fn get(&self, url: &str, token: Option<&HeaderValue>) -> Result<Response, DeployError> {
        let origin = self.url.split_inclusive('/').take(3).collect::<String>();
        let mut url = url.to_owned();
        for _ in 0..=REDIRECTS_MAX {
            let is_own = url.starts_with(&origin);
            if !is_own && !url.starts_with("https://") {
                let shown = url.split('?').next().unwrap_or_default();
                return Err(self.failed(format!("leads to {shown}, which is not https"), OTHER_WAY));
            }
            let client = Client::new(Config {
                user_agent: "dstack",
                roots: &[],
                destinations: if is_own { Destinations::Any } else { Destinations::Public { also: None } },
                resolve_timeout: Some(Duration::from_secs(10)),
                connect_timeout: Duration::from_secs(10),
                read_timeout: Some(Duration::from_secs(60)),
                total_timeout: Duration::from_secs(3600),
            });
            let response = client.get_accepting(&url, ACCEPT, token.filter(|_| is_own).cloned());
            let response = response.map_err(|error| self.failed(error, OTHER_WAY))?;
            match header(&response, "location").filter(|_| (300..400).contains(&response.status())) {
                Some(next) => url = next.strip_prefix('/').map_or_else(|| next.to_owned(), |path| format!("{origin}{path}")),
                None => return Ok(response),
            }
        }
        Err(self.failed(format!("redirects more than {REDIRECTS_MAX} times"), OTHER_WAY))
    }

    /// Gets the token that a response with status 401 demands.
    fn token(&self, refusal: &Response) -> Result<HeaderValue, DeployError> {
        let challenge = header(refusal, "www-authenticate").and_then(|challenge| challenge.strip_prefix("Bearer ")).unwrap_or_default();
        let member = |name: &str| Some(challenge.split_once(&format!("{name}=\""))?.1.split_once('"')?.0);
        let realm = member("realm").ok_or_else(|| self.failed("demands a login (401)", OTHER_WAY))?;
        let service = member("service").unwrap_or_default().replace(' ', "%20");
        let url = format!("{realm}?service={service}&scope=repository:{}:pull", self.image.repository);
        let token: Option<Token> = serde_json::from_slice(&self.body(self.get(&url, None)?, TOKEN_BYTES_MAX)?).ok();
        let value = token.and_then(|token| HeaderValue::from_str(&format!("Bearer {}", token.token.or(token.access_token)?)).ok());
        value.ok_or_else(|| self.failed("gives no token", OTHER_WAY))
    }

    fn body(&self, response: Response, bytes_max: u64) -> Result<Vec<u8>, DeployError> {
        match response.status() {
            200 if header(&response, "content-type").is_some_and(|kind| kind.starts_with("text/html")) => {
                Err(self.failed("answers with a web page", "check the registry's name, and whether a proxy or a portal is in the way"))
            }
            200 => response.read_body(bytes_max).map_err(|error| match error {
                HttpError::TooLarge => self.failed("sends more than the manifest announces", OTHER_WAY),
                error => self.failed(error, "try again"),
            }),
            status @ (401 | 403) => Err(self.failed(format!("demands a login ({status}), or has no such repository"), OTHER_WAY)),
            404 => Err(self.failed("has no such image (404)", OTHER_WAY)),
            429 => Err(self.failed("limits the rate of pulls (429)", "wait; or copy the image once with skopeo, and give --images")),
            status => Err(self.failed(format!("answers with status {status}"), "try again")),
        }
    }
}

fn header<'r>(response: &'r Response, name: &str) -> Option<&'r str> {
    response.headers().get(name)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;

    /// Fetches from a server that gives `answers` in turn, with its own address for `HOST`. Returns the requests too.
    fn exchange(answers: &[&str]) -> (Result<Vec<u8>, DeployError>, Vec<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let serve = |answer: &&str| {
            let (mut stream, _) = listener.accept().unwrap();
            let request = BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect::<Vec<_>>();
            let (head, body) = answer.split_once('|').unwrap_or((answer, ""));
            write!(stream, "HTTP/1.1 {}\r\ncontent-length: {}\r\n\r\n{body}", head.replace("HOST", &host), body.len()).unwrap();
            request.join("\n")
        };
        std::thread::scope(|scope| {
            let server = scope.spawn(|| answers.iter().map(serve).collect());
            (fetch(&Reference::parse(&format!("{host}/a/b")).unwrap(), "manifests/latest", 10), server.join().unwrap())
        })
    }

    #[test]
    fn a_token_is_fetched_and_a_redirect_followed() {
        let challenge = "401 X\r\nwww-authenticate: Bearer realm=\"http://HOST/token\",service=\"s\"";
        let (body, requests) = exchange(&[challenge, "200 OK|{\"token\":\"t\"}", "307 X\r\nlocation: /there", "200 OK|{}"]);
        assert_eq!(body.unwrap(), b"{}");
        assert!(requests[1].starts_with("GET /token?service=s&scope=repository:a/b:pull "), "{requests:?}");
        assert!(requests[3].starts_with("GET /there ") && requests[3].contains("Bearer t"), "{requests:?}");
    }

    #[test]
    fn each_bad_answer_has_its_sentence() {
        for (answer, sentence) in [
            ("401 X\r\nwww-authenticate: Basic realm=\"r\"", "demands a login (401)"),
            ("401 X\r\nwww-authenticate: Bearer realm=\"https://169.254.169.254/\"", "not a public address"),
            ("429 X", "limits the rate of pulls"),
            ("200 OK\r\ncontent-type: text/html|<html>", "answers with a web page"),
            ("302 X\r\nlocation: http://mirror.example/x?secret", "leads to http://mirror.example/x, which is not https"),
            ("200 OK|more than ten bytes", "sends more than"),
        ] {
            let error = exchange(&[answer]).0.unwrap_err().to_string();
            assert!(error.contains(sentence), "{error}");
        }
    }
}
