//! The life of the services: their order, health checks, restarts and output.
//!
//! As in Docker, a health check decides only when dependent services start. An unhealthy service is not restarted.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read};
use std::process::Child;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, Builder};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use dstack_init::plan::{Condition, HealthCheck, Plan, Restart, Service};

use crate::container;

/// The pause before a restart doubles from the first value to the second.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(60));
/// A run of this length resets the pause.
const STABLE: Duration = Duration::from_secs(10);
const CHECK_PAUSE: Duration = Duration::from_millis(500);
const LINE_BYTES_MAX: u64 = 16 * 1024;

/// What a service has reached so far.
#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    has_started: bool,
    /// Whether its health check passed in time, once that is decided.
    is_healthy: Option<bool>,
    /// Whether its last run succeeded, once it will not be restarted.
    succeeded: Option<bool>,
}

impl Progress {
    /// `None` while the condition may still come true.
    fn meets(self, condition: Condition) -> Option<bool> {
        match condition {
            Condition::Started => self.has_started.then_some(true),
            Condition::Healthy => self.is_healthy.or(self.succeeded.map(|_| false)),
            Condition::Completed => self.succeeded,
        }
    }
}

struct Supervisor {
    plan: &'static Plan,
    progress: Mutex<BTreeMap<&'static str, Progress>>,
    changed: Condvar,
}

/// Starts a thread for each service. A reason to end the enclave is sent to `end`.
pub(crate) fn start(plan: &'static Plan, end: &Sender<String>) -> anyhow::Result<()> {
    let supervisor = Arc::new(Supervisor { plan, progress: Mutex::default(), changed: Condvar::new() });
    for (name, service) in &plan.services {
        let (supervisor, end) = (Arc::clone(&supervisor), end.clone());
        Builder::new().spawn(move || match supervisor.run(name, service) {
            Ok(()) if supervisor.have_all_ended() => end.send("all services have ended".to_owned()),
            Ok(()) => Ok(()),
            Err(error) => end.send(format!("service {name}: {error:#}")),
        })?;
    }
    Ok(())
}

impl Supervisor {
    fn run(&self, name: &'static str, service: &Service) -> anyhow::Result<()> {
        for (other, condition) in &service.depends_on {
            eprintln!("dstack-init: {name} waits for {other}");
            if !self.await_condition(other, *condition) {
                bail!("it depends on {other}, which did not become {}", format!("{condition:?}").to_lowercase());
            }
        }
        let (mut pause, mut restarts, first_start) = (BACKOFF.0, 0_u32, Instant::now());
        loop {
            let (begun, mut child) = (Instant::now(), container::spawn(name).context("cannot start")?);
            print_lines(name, child.stdout.take());
            print_lines(name, child.stderr.take());
            eprintln!("dstack-init: {name} started");
            self.update(name, |progress| progress.has_started = true);
            if let Some(check) = service.health_check.as_ref().filter(|_| self.of(name).is_healthy.is_none()) {
                let is_healthy = await_health(name, &mut child, check, first_start)?;
                self.update(name, |progress| progress.is_healthy = is_healthy);
            }
            let status = child.wait()?;
            eprintln!("dstack-init: {name} ended ({status})");
            if !is_restarted(service.restart, status.success(), restarts) {
                self.update(name, |progress| progress.succeeded = Some(status.success()));
                return Ok(());
            }
            pause = if begun.elapsed() >= STABLE { BACKOFF.0 } else { (pause * 2).min(BACKOFF.1) };
            restarts = restarts.saturating_add(1);
            thread::sleep(pause);
        }
    }

    fn await_condition(&self, name: &str, condition: Condition) -> bool {
        let meets = |all: &BTreeMap<&str, Progress>| all.get(name).and_then(|progress| progress.meets(condition));
        let all = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        meets(&self.changed.wait_while(all, |all| meets(all).is_none()).unwrap_or_else(PoisonError::into_inner)) == Some(true)
    }

    fn update(&self, name: &'static str, change: impl FnOnce(&mut Progress)) {
        change(self.progress.lock().unwrap_or_else(PoisonError::into_inner).entry(name).or_default());
        self.changed.notify_all();
    }

    fn of(&self, name: &str) -> Progress {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner).get(name).copied().unwrap_or_default()
    }

    fn have_all_ended(&self) -> bool {
        self.plan.services.keys().all(|name| self.of(name).succeeded.is_some())
    }
}

fn is_restarted(restart: Restart, succeeded: bool, restarts: u32) -> bool {
    match restart {
        Restart::Never => false,
        Restart::Always => true,
        Restart::OnFailure { attempts_max } => !succeeded && attempts_max.is_none_or(|max| restarts < max),
    }
}

/// Repeats the check until it passes or its deadline has passed. Returns `None` if the service ends before either.
fn await_health(name: &str, service: &mut Child, check: &HealthCheck, first_start: Instant) -> anyhow::Result<Option<bool>> {
    while first_start.elapsed() < Duration::from_millis(check.deadline_ms) {
        thread::sleep(CHECK_PAUSE);
        if service.try_wait()?.is_some() {
            return Ok(None);
        }
        // Until the service has changed its root, a check would run outside it.
        let has_entered = std::fs::read_link(format!("/proc/{}/exe", service.id())).is_ok_and(|program| program.as_os_str() != "/init");
        let Some(Ok(mut run)) = has_entered.then(|| container::spawn_check(name, service.id())) else { continue };
        let begun = Instant::now();
        while run.try_wait()?.is_none() && begun.elapsed() < Duration::from_millis(check.timeout_ms) {
            thread::sleep(Duration::from_millis(20));
        }
        run.kill()?;
        if run.wait()?.success() {
            eprintln!("dstack-init: {name} is healthy");
            return Ok(Some(true));
        }
    }
    eprintln!("dstack-init: {name} is unhealthy");
    Ok(Some(false))
}

/// Copies a service's output to the console, with its name before each line.
fn print_lines(name: &'static str, output: Option<impl Read + Send + 'static>) {
    let Some(mut output) = output.map(BufReader::new) else { return };
    thread::spawn(move || {
        let mut line = Vec::new();
        while output.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|count| count > 0) {
            println!("{name} | {}", String::from_utf8_lossy(&line).trim_end());
            line.clear();
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_service_is_restarted_as_often_as_its_policy_says() {
        let twice = Restart::OnFailure { attempts_max: Some(2) };
        assert_eq!([0, 1, 2].map(|restarts| is_restarted(twice, false, restarts)), [true, true, false]);
        assert!(!is_restarted(twice, true, 0) && !is_restarted(Restart::Never, false, 0) && is_restarted(Restart::Always, true, 9));
    }

    #[test]
    fn nobody_waits_for_the_health_of_a_service_that_has_ended() {
        let running = Progress { has_started: true, ..Progress::default() };
        let conditions = [Condition::Started, Condition::Healthy, Condition::Completed];
        assert_eq!(conditions.map(|condition| running.meets(condition)), [Some(true), None, None]);
        let failed = Progress { succeeded: Some(false), ..running };
        assert_eq!(conditions.map(|condition| failed.meets(condition)), [Some(true), Some(false), Some(false)]);
    }
}
