//! A compose file: its parsing, the rules that hold on every target, and the locking of its images.
//!
//! Source: the compose specification.

mod variables;
mod yaml;

use std::collections::BTreeSet;

use dstack_env::secrets::Manifest;
use dstack_init::plan::ValuePart;
use serde_json::{Map, Value};

use crate::DeployError;
use crate::image::{Digest, Reference};
use crate::secrets::{DOTENV, entry_at, env_files};

/// The key of our own members.
pub(crate) const EXTENSION: &str = "x-dstack";
/// After interpolation, `MARK path MARK default MARK` stands for a sealed variable. No variable's value can contain this character.
const MARK: char = '\0';

const SERVICES_MAX: usize = 64;
/// Parts of the names of variables that usually hold secrets.
const SECRET_WORDS: [&str; 7] = ["PASSWORD", "PASSWD", "SECRET", "TOKEN", "PRIVATE_KEY", "API_KEY", "MNEMONIC"];
/// The keys of a service in the compose specification, separated by spaces.
const SERVICE_KEYS: &str = "annotations attach blkio_config build cap_add cap_drop cgroup cgroup_parent command configs container_name \
    cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpus cpuset credential_spec depends_on deploy \
    develop device_cgroup_rules devices dns dns_opt dns_search domainname entrypoint env_file environment expose extends external_links \
    extra_hosts gpus group_add healthcheck hostname image init ipc isolation label_file labels links logging mac_address mem_limit \
    mem_reservation mem_swappiness memswap_limit models network_mode networks oom_kill_disable oom_score_adj pid pids_limit platform \
    ports post_start pre_stop privileged profiles provider pull_policy read_only restart runtime scale secrets security_opt shm_size \
    stdin_open stop_grace_period stop_signal storage_opt sysctls tmpfs tty ulimits use_api_socket user userns_mode uts volumes \
    volumes_from working_dir";
const ONE_FILE: &str = "put all into this file, and name a finished image, because nothing else is measured";

#[derive(Debug, Clone)]
pub struct Compose<'t> {
    text: &'t str,
    document: Value,
    /// The first use of a variable whose value comes from the sealed environment: its name, and the keys that lead to it.
    late: Option<(String, Vec<String>)>,
    secrets: Manifest,
}

impl<'t> Compose<'t> {
    /// Parses a file that has at least one service.
    ///
    /// # Errors
    /// [`DeployError::Compose`], also for aliases that expand to more than 16 MiB.
    pub fn parse(text: &'t str) -> Result<Self, DeployError> {
        let compose = Self { text, document: yaml::parse(text)?, late: None, secrets: Manifest::new() };
        if compose.document.get("services").and_then(Value::as_object).is_none_or(Map::is_empty) {
            return Err(compose.refuse(&[], "no services in it", "give a docker-compose YAML file"));
        }
        Ok(compose)
    }

    /// Names the sealed files, whose variables are set in the guest.
    pub(crate) fn with_secrets(self, secrets: &Manifest) -> Self {
        Self { secrets: secrets.clone(), ..self }
    }

    /// The names of all variables that the file uses.
    pub(crate) fn variables(&self) -> BTreeSet<String> {
        fn collect(value: &Value, names: &mut BTreeSet<String>) {
            let mut note = |name: &str, _: &str| Some(names.insert(name.to_owned())).map(|_| String::new());
            match value {
                Value::String(text) => _ = variables::interpolate(text, &mut note),
                Value::Array(items) => items.iter().for_each(|item| collect(item, names)),
                Value::Object(members) => members.values().for_each(|member| collect(member, names)),
                Value::Null | Value::Bool(_) | Value::Number(_) => {}
            }
        }
        let assignments = self.services().flat_map(|(_, service)| environment(service.get("environment")).unwrap_or_default());
        let mut names = assignments.filter_map(|(name, value)| value.is_none().then_some(name)).collect();
        collect(&self.document, &mut names);
        names
    }

    pub(crate) const fn secrets(&self) -> &Manifest {
        &self.secrets
    }

    /// The variables of a service that have secrets in their values, from `env_file` and then from `environment`. A variable that
    /// `environment` sets without a secret is not among them.
    pub(crate) fn sealed_environment(&self, service: &Value) -> std::collections::BTreeMap<String, Vec<ValuePart>> {
        let mut all = std::collections::BTreeMap::new();
        for (file, entry) in env_files(service).filter_map(|(path, _)| entry_at(&self.secrets, path)) {
            let whole = |name: &String| vec![ValuePart::Secret { path: format!("{file}/{name}"), if_empty: String::new() }];
            all.extend(entry.variables.iter().flatten().map(|name| (name.clone(), whole(name))));
        }
        for (name, value) in environment(service.get("environment")).unwrap_or_default() {
            // A name without a value passes on the variable of `.env`.
            match value.or_else(|| self.stand_in(&name, "")) {
                Some(value) if value.contains(MARK) => all.insert(name, value_parts(&value)),
                _ => all.remove(&name),
            };
        }
        all
    }

    pub(crate) fn services_with_sealed_variables(&self) -> impl Iterator<Item = &str> {
        self.services().filter(|(_, service)| !self.sealed_environment(service).is_empty()).map(|(name, _)| name)
    }

    /// What stands for the variable `name`, if the sealed `.env` has it.
    fn stand_in(&self, name: &str, if_empty: &str) -> Option<String> {
        let (file, entry) = entry_at(&self.secrets, DOTENV)?;
        entry.variables.as_ref()?.contains(name).then(|| format!("{MARK}{file}/{name}{MARK}{if_empty}{MARK}"))
    }

    /// Applies the rules of all targets, and interpolates. `is_set` tells which variables the sealed environment may have.
    pub(crate) fn checked(mut self, is_set: &dyn Fn(&str) -> bool) -> Result<Self, DeployError> {
        if self.document.get("include").is_some() {
            return Err(self.refuse(&["include"], "names other files", ONE_FILE));
        }
        if self.services().count() > SERVICES_MAX {
            return Err(self.refuse(&["services"], format!("more than {SERVICES_MAX}"), "split the app"));
        }
        for (name, service) in self.services() {
            let is_name = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            if name.len() > 63 || !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || !name.chars().all(is_name) {
                return Err(self.refuse(&["services", name], "is no name of a service", "use up to 63 letters, digits and `._-`"));
            }
            if let Some(key) = ["build", "extends"].into_iter().find(|key| service.get(key).is_some()) {
                return Err(self.refuse(&["services", name, key], "names other files", ONE_FILE));
            }
            let is_known = |key: &&String| key.starts_with("x-") || SERVICE_KEYS.split(' ').any(|known| known == *key);
            if let Some(key) = service.as_object().into_iter().flat_map(Map::keys).find(|key| !is_known(key)) {
                return Err(self.refuse(&["services", name, key], "is no key of the compose specification", "check its spelling"));
            }
            self.locked_image(name)?;
            self.require_locked_volumes(name)?;
        }
        self.require_order()?;
        let mut document = self.document.take();
        self.interpolate(&mut document, &mut Vec::new(), is_set)?;
        Ok(Self { document, ..self })
    }

    /// The text with a digest behind each image that had none, and the images that were changed. Comments and layout stay.
    ///
    /// # Errors
    /// Those of `resolve`; [`DeployError::Compose`] for an image that is not written as `image: NAME` on a line of its own.
    pub fn lock(&self, resolve: &mut dyn FnMut(&Reference) -> Result<Digest, DeployError>) -> Result<(String, Vec<String>), DeployError> {
        let (mut text, mut locked) = (self.text.to_owned(), Vec::<String>::new());
        for (name, _) in self.services() {
            let image = self.image(name)?;
            let old = image.to_string();
            if image.digest.is_some() || locked.iter().any(|new| new.starts_with(&format!("{old}@"))) {
                continue;
            }
            let new = format!("{old}@{}", resolve(&image)?);
            let lock_line = |line: &str| match line.split_once("image:") {
                Some((head, value))
                    if head.trim().is_empty() && value.split(['"', '\'', ' ', '\r', '\n']).find(|w| !w.is_empty()) == Some(&old) =>
                {
                    format!("{head}image:{}", value.replacen(&old, &new, 1))
                }
                _ => line.to_owned(),
            };
            text = text.split_inclusive('\n').map(lock_line).collect();
            locked.push(new);
        }
        let result = Compose::parse(&text)?;
        if let Some((name, _)) = result.services().find(|(name, _)| result.locked_image(name).is_err()) {
            return Err(self.refuse(&["services", name, "image"], "cannot be rewritten", "write `image: NAME` on a line of its own"));
        }
        Ok((text, locked))
    }

    /// A sentence for each literal value of an environment that looks like a secret.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (service, definition) in self.services() {
            for (name, value) in environment(definition.get("environment")).unwrap_or_default() {
                let upper = name.to_ascii_uppercase();
                let is_literal = value.is_some_and(|value| !value.is_empty() && !value.contains('$'));
                if is_literal && SECRET_WORDS.iter().any(|word| upper.contains(word)) && !upper.ends_with("_FILE") {
                    warnings
                        .push(format!("{name} of service {service} looks like a secret, and the compose file is public; move it to .env"));
                }
            }
        }
        warnings
    }

    pub(crate) const fn document(&self) -> &Value {
        &self.document
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.document.get("services").and_then(Value::as_object).into_iter().flatten().map(|(name, service)| (name.as_str(), service))
    }

    pub(crate) fn late_variable(&self) -> Option<&(String, Vec<String>)> {
        self.late.as_ref()
    }

    pub(crate) fn locked_image(&self, service: &str) -> Result<(Reference, Digest), DeployError> {
        let image = self.image(service)?;
        let fix = "run `dstack app lock` on the file";
        let moves = || self.refuse(&["services", service, "image"], format!("{image} is named by a tag, which can move"), fix);
        image.digest.ok_or_else(moves).map(|digest| (image, digest))
    }

    /// The ports of a service.
    pub(crate) fn ports(&self, service: &str) -> Result<Vec<Port>, DeployError> {
        let fix = "write PUBLISHED:TARGET or ADDRESS:PUBLISHED:TARGET for each TCP port";
        let wrong = |entry: &Value| self.refuse(&["services", service, "ports"], format!("{entry} is no single TCP port"), fix);
        entries(self.member(service, "ports")).map(|entry| Port::parse(entry).ok_or_else(|| wrong(entry))).collect()
    }

    pub(crate) fn member(&self, service: &str, key: &str) -> Option<&Value> {
        self.document.get("services")?.get(service)?.get(key).filter(|value| !value.is_null())
    }

    /// The error for the key at `path`.
    pub(crate) fn refuse(&self, path: &[&str], why: impl std::fmt::Display, fix: &'static str) -> DeployError {
        let why = if path.is_empty() { why.to_string() } else { format!("{}: {why}", path.join(".")) };
        DeployError::Compose { line: yaml::line_of(self.text, path), why, fix }
    }

    fn image(&self, service: &str) -> Result<Reference, DeployError> {
        let image = self.member(service, "image").and_then(Value::as_str).and_then(Reference::parse);
        image.ok_or_else(|| self.refuse(&["services", service, "image"], "is missing, or no name of an image", "write NAME:TAG"))
    }

    /// A volume of the type `image` brings files as a service's image does, so it needs a digest too. A variable could become that type.
    fn require_locked_volumes(&self, service: &str) -> Result<(), DeployError> {
        for volume in entries(self.member(service, "volumes")) {
            let text = |key: &str| volume.get(key).and_then(Value::as_str).unwrap_or_default();
            let may_be_image = text("type") == "image" || text("type").contains('$');
            if may_be_image && Reference::parse(text("source")).is_none_or(|image| image.digest.is_none()) {
                let why = format!("{:?} may be an image, and has no digest", text("source"));
                return Err(self.refuse(
                    &["services", service, "volumes"],
                    why,
                    "write NAME@sha256:DIGEST, and the type without a variable",
                ));
            }
        }
        Ok(())
    }

    /// Checks that some order of the services satisfies `depends_on`.
    fn require_order(&self) -> Result<(), DeployError> {
        let needs = |name: &str| -> Vec<String> {
            match self.member(name, "depends_on") {
                Some(Value::Object(conditions)) => conditions.keys().cloned().collect(),
                other => entries(other).map(|entry| scalar(entry).unwrap_or_default()).collect(),
            }
        };
        let mut waiting: Vec<&str> = self.services().map(|(name, _)| name).collect();
        for name in &waiting {
            if let Some(unknown) = needs(name).into_iter().find(|other| !waiting.contains(&other.as_str())) {
                return Err(self.refuse(&["services", name, "depends_on"], format!("there is no service {unknown:?}"), "correct the name"));
            }
        }
        while let Some(free) = waiting.iter().position(|name| needs(name).iter().all(|other| !waiting.contains(&other.as_str()))) {
            waiting.remove(free);
        }
        let cycle = |name| self.refuse(&["services", name, "depends_on"], format!("a cycle blocks {}", waiting.join(", ")), "break it");
        waiting.first().map_or(Ok(()), |name| Err(cycle(name)))
    }

    fn interpolate_text(&mut self, text: &str, keys: &[&str], is_set: &dyn Fn(&str) -> bool) -> Result<String, DeployError> {
        if text.contains(MARK) {
            return Err(self.refuse(keys, "has a NUL character", "remove it"));
        }
        let (mut late, mut sealed) = (None, Vec::new());
        let mut stand_in = |name: &str, modifier: &str| {
            if is_set(name) {
                late.get_or_insert_with(|| (name.to_owned(), keys.iter().map(|key| (*key).to_owned()).collect()));
                return Some(String::new());
            }
            let stand_in = self.stand_in(name, modifier.strip_prefix(":-").unwrap_or_default())?;
            sealed.push((name.to_owned(), modifier.trim_start_matches(':').starts_with('+')));
            Some(stand_in)
        };
        let fix = "put it into .env, give a default as ${NAME:-value}, write $$ for a dollar sign, or, for gcp alone, give --allowed-env";
        let done = variables::interpolate(text, &mut stand_in).map_err(|why| self.refuse(keys, why, fix))?;
        self.late = self.late.take().or(late);

        // The signer of a secret must not choose what runs. An extension holds anchors, which are checked where they are used.
        let is_value = match keys {
            ["services", _, "environment"] => done.split('=').next().is_some_and(|name| !name.contains(MARK)),
            ["services", _, "environment", _] => true,
            [first, ..] => first.starts_with("x-") && *first != EXTENSION,
            [] => false,
        };
        match sealed.iter().find(|(_, is_condition)| *is_condition || !is_value) {
            Some((name, _)) => {
                let fix =
                    "write the value itself if it is public; else set it under environment, and let the container's shell read $$NAME";
                Err(self.refuse(keys, format!("uses {name} of .env, which is sealed and can only be a value under environment"), fix))
            }
            None => Ok(done),
        }
    }

    fn interpolate(&mut self, value: &mut Value, path: &mut Vec<String>, is_set: &dyn Fn(&str) -> bool) -> Result<(), DeployError> {
        match value {
            Value::String(text) => {
                let keys: Vec<&str> = path.iter().map(String::as_str).collect();
                *text = self.interpolate_text(text, &keys, is_set)?;
            }
            Value::Array(items) => items.iter_mut().try_for_each(|item| self.interpolate(item, path, is_set))?,
            Value::Object(members) => {
                for (key, member) in members {
                    path.push(key.clone());
                    self.interpolate(member, path, is_set)?;
                    path.pop();
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
        Ok(())
    }
}

/// Splits an interpolated value at its sealed variables.
fn value_parts(value: &str) -> Vec<ValuePart> {
    let (mut pieces, mut parts) = (value.split(MARK).map(str::to_owned), Vec::new());
    while let Some(text) = pieces.next() {
        parts.extend((!text.is_empty()).then_some(ValuePart::Text(text)));
        parts.extend(pieces.next().zip(pieces.next()).map(|(path, if_empty)| ValuePart::Secret { path, if_empty }));
    }
    parts
}

/// A published TCP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Port {
    pub(crate) address: std::net::Ipv4Addr,
    pub(crate) published: u16,
    pub(crate) target: u16,
}

impl Port {
    pub(crate) fn parse(entry: &Value) -> Option<Self> {
        let member = |name: &str| entry.get(name).and_then(scalar);
        let text = scalar(entry).or_else(|| {
            let (address, protocol) = (member("host_ip").unwrap_or("0.0.0.0".to_owned()), member("protocol").unwrap_or("tcp".to_owned()));
            Some(format!("{address}:{}:{}/{protocol}", member("published")?, member("target")?))
        })?;
        let mut parts = text.strip_suffix("/tcp").unwrap_or(&text).rsplitn(3, ':');
        let mut port = || parts.next()?.parse::<u16>().ok().filter(|port| *port > 0);
        let (target, published) = (port()?, port()?);
        Some(Self { address: parts.next().unwrap_or("0.0.0.0").parse().ok()?, published, target })
    }
}

/// The items of a list. A single value is a list of one.
pub(crate) fn entries(value: Option<&Value>) -> impl Iterator<Item = &Value> {
    match value {
        Some(Value::Array(items)) => items.as_slice(),
        Some(value) => std::slice::from_ref(value),
        None => &[],
    }
    .iter()
}

/// The text of a string, a number or a boolean.
pub(crate) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// The variables of `environment`, in either of its forms. `None` if it has neither.
pub(crate) fn environment(value: Option<&Value>) -> Option<Vec<(String, Option<String>)>> {
    let assignment =
        |text: &str| text.split_once('=').map_or((text.to_owned(), None), |(name, value)| (name.to_owned(), Some(value.to_owned())));
    match value {
        Some(Value::Object(members)) => Some(members.iter().map(|(name, value)| (name.clone(), scalar(value))).collect()),
        other => entries(other).map(|entry| entry.as_str().map(assignment)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(services: &str) -> String {
        let text = format!("services:\n{services}").replace("IMAGE", &format!("a@{}", Digest([1; 32])));
        Compose::parse(&text).and_then(|compose| compose.checked(&|_| false)).unwrap_err().to_string()
    }

    #[test]
    fn each_bad_file_has_its_line_and_its_sentence() {
        for (services, sentence) in [
            ("  a:\n    image: nginx:1\n", "line 3: services.a.image: nginx:1 is named by a tag"),
            ("  a:\n    image: ${X:-a}\n", "line 3: services.a.image: is missing, or no name"),
            ("  a:\n    image: IMAGE\n    build: .\n", "line 4: services.a.build: names other files"),
            ("  a:\n    image: IMAGE\n    restrat: always\n", "line 4: services.a.restrat: is no key of the compose"),
            ("  ../a:\n    image: IMAGE\n", "line 2: services.../a: is no name of a service"),
            ("  a:\n    image: IMAGE\n    command: echo $HOME\n", "line 4: services.a.command: uses the variable HOME, which is not set"),
            ("  a: {image: IMAGE, depends_on: [b]}\n", "line 2: services.a.depends_on: there is no service \"b\""),
            ("  a: {image: IMAGE, depends_on: [b]}\n  b: {image: IMAGE, depends_on: {a: {}}}\n", "a cycle blocks a, b"),
            ("  a: {image: IMAGE, volumes: [{type: image, source: 'b:1', target: /b}]}\n", "volumes: \"b:1\" may be an image"),
            ("  a: {image: IMAGE, volumes: [{type: '${T:-image}', source: b, target: /b}]}\n", "volumes: \"b\" may be an image"),
            ("  a: {image: IMAGE, volumes: [{type: image, source: IMAGE, target: /b}], depends_on: [b]}\n", "there is no service"),
            ("  a: [\n", "not YAML"),
            ("", "no services in it"),
        ] {
            assert!(error(services).contains(sentence), "{}", error(services));
        }
    }

    #[test]
    fn locking_changes_the_images_and_nothing_else() {
        let digest = Digest([2; 32]);
        let text = "services:\n  a:\n    image: 'e:1' # e:1\n  b:\n    image: e:1\n  c:\n    image: e\n    command: e:1\n";
        let (locked, images) = Compose::parse(text).unwrap().lock(&mut |_| Ok(digest)).unwrap();
        assert_eq!(locked.replace(&format!("@{digest}"), ""), text);
        assert_eq!((locked.matches('@').count(), images.len()), (3, 2));
        assert_eq!(Compose::parse(&locked).unwrap().lock(&mut |_| unreachable!()).unwrap(), (locked.clone(), Vec::new()));
        assert!(Compose::parse("services: {a: {image: e}}").unwrap().lock(&mut |_| Ok(digest)).is_err());
    }

    #[test]
    fn a_literal_secret_is_warned_of() {
        let text = "services:\n  a:\n    environment: [DB_PASSWORD=x, 'API_KEY=${K}', TOKEN_FILE=/t, PORT=1]\n";
        assert_eq!(
            Compose::parse(text).unwrap().warnings(),
            ["DB_PASSWORD of service a looks like a secret, and the compose file is public; move it to .env"]
        );
    }
}
