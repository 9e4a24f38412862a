//! Health of the app, which gateways poll to decide whether it receives traffic.
//!
//! Owns: the choice of the source, the periodic check and its latest result.
//! Never: does work for a caller; reports an app as healthy on an outdated result.
//! Source: dstack/0.6.7.md §10.5, §11.

mod containers;
mod status_file;

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use dstack_prpc::guest_v1::{HealthResponse, UnhealthyContainer};
use dstack_ratls::Now;
use serde::Deserialize;
use tokio::time::Instant;

const FILE_INTERVAL: Duration = Duration::from_secs(1);
const CONTAINERS_INTERVAL: Duration = Duration::from_secs(5);
/// A result outlasts two failed checks, which are normal while a container is replaced.
const RESULT_LIFETIME: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub struct Health {
    /// `None` without `requirements.health_check`.
    source: Option<Source>,
    latest: Mutex<Latest>,
}

#[derive(Debug, PartialEq, Eq)]
enum Source {
    File(PathBuf),
    Docker {
        project: String,
    },
    Nerdctl {
        project: String,
    },
    /// The runner starts no containers, and the app names no file.
    Missing,
}

#[derive(Debug, Default)]
struct Latest {
    /// Time and findings of the last check that completed.
    result: Option<(Instant, Vec<UnhealthyContainer>)>,
    /// Failure of a check after that one.
    error: Option<String>,
}

/// Members of app-compose.json that select the source.
#[derive(Deserialize)]
struct Compose {
    runner: Option<String>,
    docker_compose_file: Option<String>,
    requirements: Option<Requirements>,
}

#[derive(Deserialize)]
struct Requirements {
    health_check: Option<bool>,
    health_status_file: Option<PathBuf>,
}

impl Health {
    pub fn of_compose(text: &str) -> Result<Self, serde_json::Error> {
        let Compose { runner, docker_compose_file, requirements } = serde_json::from_str(text)?;
        if let Some(Requirements { health_check: None | Some(false), health_status_file: Some(_) }) = requirements {
            return Err(serde::de::Error::custom("requirements.health_status_file has no effect unless health_check is true"));
        }
        let project = || containers::project(docker_compose_file.as_deref().unwrap_or_default());
        let requirements = requirements.filter(|requirements| requirements.health_check == Some(true));
        let source = requirements.map(|requirements| match (requirements.health_status_file, runner.as_deref()) {
            (Some(path), _) => Source::File(path),
            (None, Some("docker-compose")) => Source::Docker { project: project() },
            (None, Some("nerdctl-compose")) => Source::Nerdctl { project: project() },
            (None, _) => Source::Missing,
        });
        Ok(Self { source, latest: Mutex::default() })
    }

    /// Checks the app periodically. Checks do not overlap, so one that hangs occupies a single thread while the last result expires.
    pub async fn monitor(&self, docker_socket: &Path, now: &Now) {
        let Some(source) = &self.source else { return };
        let mut was_healthy = None;
        loop {
            let outcome = match source {
                Source::File(path) => status_file::check(path, now).await,
                Source::Docker { project } => containers::check_docker(docker_socket, project).await,
                Source::Nerdctl { project } => containers::check_nerdctl(project).await,
                Source::Missing => Err(anyhow::anyhow!("this runner has no containers: set requirements.health_status_file")),
            };
            self.record(Instant::now(), outcome);
            let report = self.report();
            if was_healthy.replace(report.healthy) != Some(report.healthy) {
                tracing::info!(outcome = ?report, "health of the app changed");
            }
            tokio::time::sleep(if matches!(source, Source::File(_)) { FILE_INTERVAL } else { CONTAINERS_INTERVAL }).await;
        }
    }

    /// Response of `Health`. An app that asks for no health check counts as healthy, as it does at a gateway.
    #[must_use]
    pub fn report(&self) -> HealthResponse {
        self.report_at(Instant::now())
    }

    fn record(&self, now: Instant, outcome: anyhow::Result<Vec<UnhealthyContainer>>) {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        match outcome {
            Ok(unhealthy) => *latest = Latest { result: Some((now, unhealthy)), error: None },
            Err(error) => latest.error = Some(format!("{error:#}")),
        }
    }

    fn report_at(&self, now: Instant) -> HealthResponse {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        match &latest.result {
            _ if self.source.is_none() => HealthResponse { healthy: true, ..HealthResponse::default() },
            Some((checked, unhealthy)) if now.duration_since(*checked) <= RESULT_LIFETIME => {
                HealthResponse { healthy: unhealthy.is_empty(), unhealthy: unhealthy.clone(), error: String::new() }
            }
            _ => {
                let error = latest.error.as_deref().unwrap_or("the health check has not completed").to_owned();
                HealthResponse { healthy: false, unhealthy: Vec::new(), error }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_outlasts_a_failed_check_and_then_expires() {
        let health = Health::of_compose(r#"{"runner":"bash","requirements":{"health_check":true}}"#).unwrap();
        assert_eq!(health.source, Some(Source::Missing));
        let start = Instant::now();
        let after = |seconds| health.report_at(start + Duration::from_secs(seconds));
        assert!(!after(0).healthy, "nothing was checked yet");
        health.record(start, Ok(Vec::new()));
        assert!(after(15).healthy && !after(16).healthy, "the next check hangs");
        health.record(start + Duration::from_secs(5), Err(anyhow::anyhow!("no runtime")));
        assert!(after(15).healthy);
        assert_eq!(after(16), HealthResponse { healthy: false, unhealthy: Vec::new(), error: "no runtime".to_owned() });
    }

    #[test]
    fn a_status_file_needs_the_health_check() {
        let error = Health::of_compose(r#"{"requirements":{"health_status_file":"/h"}}"#).unwrap_err();
        assert!(error.to_string().contains("health_status_file"));
    }
}
