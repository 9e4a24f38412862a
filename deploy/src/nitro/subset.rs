//! The subset of the compose specification that an enclave runs. Everything else is refused with its line and a reason.

use std::collections::{BTreeMap, BTreeSet};

use dstack_init::plan::{Condition, PROXY_PORT, Restart, UTIL_FOLDER, ValuePart};
use serde_json::Value;

use crate::DeployError;
use crate::compose::{Compose, EXTENSION, Port, entries, environment, scalar};
use crate::image::Healthcheck;
use crate::secrets::env_files;

const APPLIED: [&str; 17] = [
    "image",
    "command",
    "entrypoint",
    "environment",
    "working_dir",
    "user",
    "depends_on",
    "restart",
    "read_only",
    "tmpfs",
    "healthcheck",
    "ports",
    "expose",
    "volumes",
    "cap_drop",
    "secrets",
    "env_file",
];
/// Keys without meaning for a service that is never stopped, listed or logged by a container engine.
const INERT: [&str; 6] = ["container_name", "labels", "logging", "platform", "stop_grace_period", "stop_signal"];
const REMOVE: &str = "remove it, or build only --target gcp, where Docker runs the file";

/// A service as the compose file has it. What is missing here comes from its image.
#[derive(Debug)]
pub(super) struct Definition {
    pub(super) entrypoint: Option<Vec<String>>,
    pub(super) command: Option<Vec<String>>,
    pub(super) environment: Vec<(String, String)>,
    pub(super) sealed_environment: BTreeMap<String, Vec<ValuePart>>,
    pub(super) working_dir: Option<String>,
    pub(super) user: Option<String>,
    pub(super) depends_on: BTreeMap<String, Condition>,
    pub(super) restart: Restart,
    pub(super) is_read_only: bool,
    pub(super) drops_capabilities: bool,
    pub(super) tmpfs: Vec<(String, String)>,
    pub(super) volumes: Vec<Volume>,
    pub(super) healthcheck: Healthcheck,
}

#[derive(Debug)]
pub(super) struct Volume {
    pub(super) source: VolumeSource,
    pub(super) target: String,
    pub(super) is_read_only: bool,
}

#[derive(Debug)]
pub(super) enum VolumeSource {
    Socket,
    SocketFolder,
    /// A named volume in memory.
    Volatile(String),
    /// The plaintext of the sealed file of this name.
    Secret(String),
    /// The folder of `dstack-util`.
    Util,
}

#[derive(Debug)]
pub(super) struct Subset {
    pub(super) services: BTreeMap<String, Definition>,
    pub(super) ports: Vec<Port>,
    pub(super) egress: BTreeSet<String>,
}

impl Subset {
    pub(super) fn of(compose: &Compose<'_>) -> Result<Self, DeployError> {
        if let Some((name, path)) = compose.late_variable() {
            let (path, fix) = (path.iter().map(String::as_str).collect::<Vec<_>>(), "put it into .env, and leave it out of --allowed-env");
            return Err(compose.refuse(&path, format!("uses {name}, and an enclave has no environment file of dstack"), fix));
        }
        let is_known =
            |key: &&String| ["services", "volumes", "secrets", "name", "version"].contains(&key.as_str()) || key.starts_with("x-");
        if let Some(key) = compose.document().as_object().into_iter().flat_map(|top| top.keys()).find(|key| !is_known(key)) {
            return Err(compose.refuse(&[key], reason(key), REMOVE));
        }
        let mut subset = Self { services: BTreeMap::new(), ports: ports(compose)?, egress: egress(compose, &[EXTENSION])? };
        for (name, _) in compose.services() {
            subset.services.insert(name.to_owned(), Service { compose, name }.definition()?);
            subset.egress.extend(egress(compose, &["services", name, EXTENSION])?);
        }
        Ok(subset)
    }
}

/// Whether `text` is `host:port` in lower case, and safe in a script and a unit.
pub(crate) fn is_address(text: &str) -> bool {
    let is_host = |host: &str| match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(literal) => literal.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            host.split('.').all(|label| label.starts_with(|c| c != '-') && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-'))
        }
    };
    let is_port = |port: &str| port.parse::<u16>().is_ok_and(|number| number > 0 && number.to_string() == port);
    text == text.to_ascii_lowercase() && text.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && is_port(port))
}

fn reason(key: &str) -> &'static str {
    match key {
        "privileged" | "cap_add" | "security_opt" | "sysctls" => "a service in an enclave gets no further privileges",
        "devices" | "gpus" => "an enclave has no devices for its services",
        "network_mode" | "networks" | "links" | "extra_hosts" | "dns" => "the services of an enclave share one loopback",
        "pid" | "ipc" => "each service has namespaces of its own",
        "configs" => "it names files outside the measured one",
        _ => "an enclave does not support it",
    }
}

/// The published ports. No port inside, and none outside, may be used twice.
fn ports(compose: &Compose<'_>) -> Result<Vec<Port>, DeployError> {
    let (mut all, mut owners) = (Vec::<Port>::new(), BTreeMap::from([(PROXY_PORT, "the enclave's proxy")]));
    for (name, _) in compose.services() {
        let (ports, refuse) = (compose.ports(name)?, |key, why: String, fix| compose.refuse(&["services", name, key], why, fix));
        let mut inside: Vec<(&str, u16)> = ports.iter().map(|port| ("ports", port.target)).collect();
        for entry in entries(compose.member(name, "expose")) {
            let port = scalar(entry).and_then(|text| text.trim_end_matches("/tcp").parse().ok());
            inside.push(("expose", port.ok_or_else(|| refuse("expose", format!("{entry} is no single TCP port"), "list each port"))?));
        }
        for (key, port) in inside {
            if let Some(other) = owners.insert(port, name).filter(|other| *other != name) {
                return Err(refuse(key, format!("port {port} is also that of {other}"), "services share one network: choose another"));
            }
        }
        for port in ports {
            if all.iter().any(|other| other.published == port.published) {
                return Err(refuse("ports", format!("port {} is published twice", port.published), "choose another"));
            }
            all.push(port);
        }
    }
    Ok(all)
}

/// The list `egress` of the extension at `path`.
fn egress(compose: &Compose<'_>, path: &[&str]) -> Result<BTreeSet<String>, DeployError> {
    let Some(extension) = path.iter().try_fold(compose.document(), |value, key| value.get(key)) else { return Ok(BTreeSet::new()) };
    let wrong = |why: String| compose.refuse(path, why, "write egress: [\"HOST:PORT\"], without patterns");
    let is_known = |key: &String| key == "egress" || (key == "signer" && path == [EXTENSION]);
    if !extension.as_object().is_some_and(|members| members.keys().all(is_known)) {
        return Err(wrong("has only the member egress here, and signer at the top".to_owned()));
    }
    let target = |entry: &Value| entry.as_str().map(str::to_ascii_lowercase).filter(|target| is_address(target));
    entries(extension.get("egress")).map(|entry| target(entry).ok_or_else(|| wrong(format!("{entry} is no HOST:PORT")))).collect()
}

struct Service<'a> {
    compose: &'a Compose<'a>,
    name: &'a str,
}

impl Service<'_> {
    fn definition(&self) -> Result<Definition, DeployError> {
        let keys = self.compose.services().filter(|(name, _)| *name == self.name).filter_map(|(_, service)| service.as_object());
        let is_known = |key: &&String| APPLIED.contains(&key.as_str()) || INERT.contains(&key.as_str()) || key.starts_with("x-");
        if let Some(key) = keys.flat_map(|members| members.keys()).find(|key| !is_known(key)) {
            return Err(self.refuse(key, reason(key), REMOVE));
        }
        let absolute = |value: &Value| scalar(value).filter(|path| path.starts_with('/'));
        let service = self.compose.document().get("services").and_then(|all| all.get(self.name)).unwrap_or(&Value::Null);
        if let Some((path, _)) = env_files(service).find(|(path, _)| path.starts_with('/')) {
            return Err(self.refuse("env_file", format!("an enclave has no {path}"), "name a file beside the compose file"));
        }
        let sealed_environment = self.compose.sealed_environment(service);
        let variables = |value: &Value| {
            let public = environment(Some(value))?.into_iter().filter(|(name, _)| !sealed_environment.contains_key(name));
            public.map(|(name, value)| Some((name, value?))).collect()
        };
        let volumes = entries(self.compose.member(self.name, "volumes")).map(|entry| self.volume(entry));
        let secrets = entries(self.compose.member(self.name, "secrets")).map(|entry| self.secret(entry));
        let all = |value: &Value| entries(Some(value)).all(|entry| entry == "ALL").then_some(entries(Some(value)).count() > 0);
        Ok(Definition {
            entrypoint: self.read("entrypoint", "give a list of words, or a line with balanced quotes", words)?,
            command: self.read("command", "give a list of words, or a line with balanced quotes", words)?,
            environment: self.read("environment", "give each variable a value, here or in .env", variables)?.unwrap_or_default(),
            sealed_environment,
            working_dir: self.read("working_dir", "give an absolute path", absolute)?,
            user: self.read("user", "give USER or USER:GROUP", scalar)?,
            depends_on: self.read("depends_on", "give names, or a condition for each", conditions)?.unwrap_or_default(),
            restart: self.read("restart", "give no, always, unless-stopped or on-failure[:N]", restart)?.unwrap_or(Restart::Never),
            is_read_only: self.read("read_only", "give true or false", Value::as_bool)?.unwrap_or(false),
            drops_capabilities: self.read("cap_drop", "an enclave supports only [ALL]", all)?.unwrap_or(false),
            tmpfs: self.read("tmpfs", "give PATH, or PATH:OPTIONS with mode, size, uid and gid", tmpfs)?.unwrap_or_default(),
            volumes: volumes.chain(secrets).collect::<Result<_, _>>()?,
            healthcheck: self.read("healthcheck", "give test, and durations such as 1m30s", healthcheck)?.unwrap_or_default(),
        })
    }

    fn read<T>(&self, key: &str, fix: &'static str, parse: impl Fn(&Value) -> Option<T>) -> Result<Option<T>, DeployError> {
        let parsed = |value| parse(value).ok_or_else(|| self.refuse(key, "has a form that an enclave does not support", fix));
        self.compose.member(self.name, key).map(parsed).transpose()
    }

    /// As Docker Compose does for a secret from a file, this ignores `uid`, `gid` and `mode`.
    fn secret(&self, entry: &Value) -> Result<Volume, DeployError> {
        let is_sealed = |name: &&str| self.compose.secrets().get(*name).is_some_and(|entry| entry.variables.is_none());
        let Some(name) = entry.get("source").unwrap_or(entry).as_str().filter(is_sealed) else {
            return Err(self.refuse("secrets", format!("{entry} is no secret from a file of the project"), "declare it with file: ./PATH"));
        };
        let target = entry.get("target").and_then(Value::as_str).unwrap_or(name);
        let target = if target.starts_with('/') { target.to_owned() } else { format!("/run/secrets/{target}") };
        Ok(Volume { source: VolumeSource::Secret(name.to_owned()), target, is_read_only: true })
    }

    fn volume(&self, entry: &Value) -> Result<Volume, DeployError> {
        let wrong = || self.refuse("volumes", format!("{entry} is no SOURCE:TARGET[:ro]"), "name a source, and an absolute target");
        let member = |name: &str| entry.get(name).and_then(Value::as_str);
        let (source, target, is_read_only) = match entry.as_str().map(|text| text.split(':').collect::<Vec<_>>()).as_deref() {
            Some([source, target] | [source, target, "rw"]) => (*source, *target, false),
            Some([source, target, "ro"]) => (*source, *target, true),
            _ => (
                member("source").ok_or_else(wrong)?,
                member("target").ok_or_else(wrong)?,
                entry.get("read_only").is_some_and(|ro| ro == true),
            ),
        };
        let declared = || self.compose.document().get("volumes")?.get(source)?.get(EXTENSION)?.get("volatile")?.as_bool();
        let source = match source.strip_prefix("/var").unwrap_or(source) {
            "/run/dstack.sock" | "/run/dstack/dstack.sock" => VolumeSource::Socket,
            "/run/dstack" => VolumeSource::SocketFolder,
            UTIL_FOLDER => VolumeSource::Util,
            _ if source.is_empty()
                || source.starts_with('.')
                || source.contains(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c)) =>
            {
                return Err(self.refuse("volumes", format!("an enclave has no {source}"), "put the files into the image"));
            }
            _ if declared() == Some(true) => VolumeSource::Volatile(source.to_owned()),
            _ => {
                let fix = "if it may be lost, declare it under the top-level volumes with x-dstack: {volatile: true}";
                return Err(self.refuse("volumes", format!("the volume {source} would not survive the enclave"), fix));
            }
        };
        target.starts_with('/').then(|| Volume { source, target: target.to_owned(), is_read_only }).ok_or_else(wrong)
    }

    fn refuse(&self, key: &str, why: impl std::fmt::Display, fix: &'static str) -> DeployError {
        self.compose.refuse(&["services", self.name, key], why, fix)
    }
}

fn words(value: &Value) -> Option<Vec<String>> {
    value.as_str().map_or_else(|| value.as_array()?.iter().map(scalar).collect(), shlex::split)
}

fn conditions(value: &Value) -> Option<BTreeMap<String, Condition>> {
    let condition =
        |options: &Value| options.get("condition").map_or(Some(Condition::Started), |name| serde_json::from_value(name.clone()).ok());
    match value {
        Value::Object(members) => members.iter().map(|(name, options)| Some((name.clone(), condition(options)?))).collect(),
        list => entries(Some(list)).map(|name| Some((scalar(name)?, Condition::Started))).collect(),
    }
}

fn restart(value: &Value) -> Option<Restart> {
    match value.as_str()? {
        "no" => Some(Restart::Never),
        "always" | "unless-stopped" => Some(Restart::Always),
        "on-failure" => Some(Restart::OnFailure { attempts_max: None }),
        other => Some(Restart::OnFailure { attempts_max: Some(other.strip_prefix("on-failure:")?.parse().ok()?) }),
    }
}

fn tmpfs(value: &Value) -> Option<Vec<(String, String)>> {
    let is_option = |option: &str| {
        let (name, number) = option.split_once('=').unwrap_or_default();
        ["mode", "size", "uid", "gid"].contains(&name) && number.trim_end_matches(['k', 'm', 'g', 'K', 'M', 'G']).parse::<u64>().is_ok()
    };
    let mount = |text: &str| {
        let (path, options) = text.split_once(':').unwrap_or((text, "mode=1777"));
        (path.starts_with('/') && options.split(',').all(is_option)).then(|| (path.to_owned(), options.to_owned()))
    };
    entries(Some(value)).map(|entry| mount(entry.as_str()?)).collect()
}

fn healthcheck(value: &Value) -> Option<Healthcheck> {
    let test = match value.as_object()?.get("test") {
        _ if value.get("disable").is_some_and(|disable| disable == true) => vec!["NONE".to_owned()],
        Some(Value::String(line)) => vec!["CMD-SHELL".to_owned(), line.clone()],
        Some(list) => words(list).filter(|words| matches!(words.first().map(String::as_str), Some("NONE" | "CMD" | "CMD-SHELL")))?,
        None => Vec::new(),
    };
    let duration = |name: &str| value.get(name).map_or(Some(0), |text| nanoseconds(text.as_str()?));
    let retries = value.get("retries").map_or(Some(0), Value::as_u64)?;
    Some(Healthcheck {
        test,
        interval: duration("interval")?,
        timeout: duration("timeout")?,
        start_period: duration("start_period")?,
        retries,
    })
}

/// Parses a duration such as `1m30s`.
fn nanoseconds(mut text: &str) -> Option<u64> {
    let mut sum = 0_u64;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let units = [("ms", 1_000_000), ("s", 1_000_000_000), ("m", 60_000_000_000), ("h", 3_600_000_000_000)];
        let (rest, unit) = units.into_iter().find_map(|(name, unit)| Some((rest.strip_prefix(name)?, unit)))?;
        (sum, text) = (sum.checked_add(number.parse::<u64>().ok()?.checked_mul(unit)?)?, rest);
    }
    Some(sum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::Digest;

    fn subset(rest: &str) -> Result<Subset, DeployError> {
        let text = format!("services:\n  a:\n    image: IMAGE\n    {rest}\n").replace("IMAGE", &format!("a@{}", Digest([1; 32])));
        Subset::of(&Compose::parse(&text)?.checked(&|name| name == "SEALED")?)
    }

    #[test]
    fn what_an_enclave_cannot_do_is_refused_with_its_line() {
        for (rest, sentence) in [
            ("privileged: true", "line 4: services.a.privileged: a service in an enclave gets no further privileges"),
            ("devices: [/dev/nsm]", "has no devices"),
            ("network_mode: host", "share one loopback"),
            ("pid: host", "namespaces of its own"),
            ("configs: [a]", "outside the measured one"),
            ("mem_limit: 1g", "does not support it"),
            ("volumes: ['data:/data']", "the volume data would not survive the enclave"),
            ("volumes: ['/etc:/host']", "an enclave has no /etc"),
            ("volumes: ['..:/x']\nvolumes: {'..': {x-dstack: {volatile: true}}}", "an enclave has no .."),
            ("ports: ['53:53/udp']", "is no single TCP port"),
            ("ports: [80]", "is no single TCP port"),
            ("ports: ['1:3128']", "port 3128 is also that of the enclave's proxy"),
            ("ports: ['1:80']\n  b:\n    image: IMAGE\n    expose: [80]", "line 7: services.b.expose: port 80 is also that of a"),
            ("ports: ['1:80', '1:81']", "port 1 is published twice"),
            ("environment: [A=$SEALED]", "uses SEALED, and an enclave has no environment file of dstack"),
            ("environment: [A]", "services.a.environment: has a form"),
            ("command: echo 'a", "services.a.command: has a form"),
            ("x-dstack: {egress: ['*.example:443']}", "is no HOST:PORT"),
            ("x-dstack: {egress: ['a:443 --allow b:1']}", "is no HOST:PORT"),
            ("x-dstack: {egres: []}", "has only the member egress"),
        ] {
            let error = subset(rest).unwrap_err().to_string();
            assert!(error.contains(sentence), "{error}");
        }
    }

    #[test]
    fn the_long_forms_are_read() {
        let long = "ports: [{target: 80, published: '8080', host_ip: 127.0.0.1}]\n    healthcheck: {test: 'true', interval: 1m30s}\n    \
                    volumes: [{type: volume, source: v, target: /v, read_only: true}]\nvolumes: {v: {x-dstack: {volatile: true}}}\n\
                    x-dstack: {egress: [API.example:443]}";
        let Subset { services, ports, egress } = subset(long).unwrap();
        assert_eq!(ports, [Port { address: [127, 0, 0, 1].into(), published: 8080, target: 80 }]);
        assert_eq!((services["a"].healthcheck.interval, services["a"].volumes[0].is_read_only), (90_000_000_000, true));
        assert_eq!(Vec::from_iter(egress), ["api.example:443"]);
    }
}
