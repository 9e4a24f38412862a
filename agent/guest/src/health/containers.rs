//! Health of the containers in the app's Compose project.
//!
//! Containers of other projects are ignored: the data disk keeps those of earlier deployments.
//! Source: dstack/0.6.7.md §10.5; Docker Engine API, "Inspect a container", whose format nerdctl shares.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use dstack_prpc::guest_v1::UnhealthyContainer;
use serde::Deserialize;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

use crate::docker;

const PROJECT_LABEL: &str = "com.docker.compose.project";
const NERDCTL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    name: String,
    state: Option<State>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    status: String,
    health: Option<Check>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    status: String,
}

/// The project's name. By default Compose uses the name of its working directory, which is `/dstack` in a guest.
pub(super) fn project(docker_compose_file: &str) -> String {
    #[derive(Deserialize)]
    struct Named {
        name: String,
    }
    serde_yaml_ng::from_str::<Named>(docker_compose_file).map_or_else(|_| "dstack".to_owned(), |named| named.name.to_lowercase())
}

pub(super) async fn check_docker(socket: &Path, project: &str) -> anyhow::Result<Vec<UnhealthyContainer>> {
    let mut containers = Vec::new();
    for listed in docker::containers(socket).await? {
        if listed.labels.unwrap_or_default().get(PROJECT_LABEL).is_some_and(|label| label == project) {
            containers.push(docker::get_json(socket, &format!("/containers/{}/json", listed.id)).await?);
        }
    }
    Ok(findings(containers))
}

pub(super) async fn check_nerdctl(project: &str) -> anyhow::Result<Vec<UnhealthyContainer>> {
    let ids = nerdctl("ps", &["--all", "--quiet", "--filter", &format!("label={PROJECT_LABEL}={project}")]).await?;
    let ids: Vec<&str> = ids.split_whitespace().collect();
    if ids.is_empty() {
        return Ok(findings(Vec::new()));
    }
    Ok(findings(serde_json::from_str(&nerdctl("inspect", &ids).await?).context("output of `nerdctl inspect`")?))
}

async fn nerdctl(subcommand: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new("nerdctl");
    command.args(["--namespace", "dstack", subcommand]).args(arguments);
    let run = async {
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
        let mut output = String::new();
        child.stdout.take().context("no output")?.take(docker::DOCUMENT_BYTES_MAX as u64).read_to_string(&mut output).await?;
        let status = child.wait().await?;
        ensure!(status.success(), "{status}");
        anyhow::Ok(output)
    };
    let outcome = tokio::time::timeout(NERDCTL_TIMEOUT, run).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    outcome.with_context(|| format!("`nerdctl {subcommand}` failed"))
}

/// Every container with a health check must run and pass it, and there must be at least one.
fn findings(containers: Vec<Container>) -> Vec<UnhealthyContainer> {
    let checked = containers.into_iter().filter_map(|container| {
        let state = container.state?;
        let check = state.health.filter(|check| !matches!(check.status.as_str(), "" | "none"))?;
        // nerdctl keeps the last result of a container that has stopped.
        let status = if state.status == "running" { check.status } else { state.status };
        Some(UnhealthyContainer { name: container.name.trim_start_matches('/').to_owned(), status })
    });
    let mut checked: Vec<_> = checked.collect();
    if checked.is_empty() {
        let status = "no container with a health check has started".to_owned();
        return vec![UnhealthyContainer { name: "<compose>".to_owned(), status }];
    }
    checked.retain(|container| container.status != "healthy");
    checked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_with_a_check_decide_and_one_is_required() {
        let statuses = |states: &[(&str, Option<&str>)]| {
            let containers = states.iter().map(|&(status, check)| Container {
                name: "/web".to_owned(),
                state: Some(State { status: status.to_owned(), health: check.map(|status| Check { status: status.to_owned() }) }),
            });
            findings(containers.collect()).into_iter().map(|finding| finding.status).collect::<Vec<_>>()
        };
        let passing = ("running", Some("healthy"));
        assert!(statuses(&[passing, ("exited", None), ("running", Some("none"))]).is_empty());
        assert_eq!(statuses(&[passing, ("running", Some("starting")), ("exited", Some("healthy"))]), ["starting", "exited"]);
        assert_eq!(statuses(&[]), ["no container with a health check has started"]);
        assert_eq!(statuses(&[("running", None)]), statuses(&[]));
    }
}
