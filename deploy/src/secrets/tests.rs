//! Tests of the list of a project's secrets, and of the places in which a sealed variable may stand.

use dstack_init::plan::ValuePart;

use super::*;

const IMAGE: &str = "a@sha256:0000000000000000000000000000000000000000000000000000000000000000";

fn text(service: &str, top: &str) -> String {
    format!("services:\n  web:\n    image: {IMAGE}\n    {service}\n{top}\n")
}

fn listed(docker_compose: &str, signer: Option<[u8; 32]>) -> Result<Option<Manifest>, DeployError> {
    let names_in = &|path: &str| {
        let names: &[&str] = match path {
            ".env" => &["KEY", "UNUSED", "LEGACY"],
            "config/app.env" => &["A", "B"],
            _ => return Ok(None),
        };
        Ok(Some(names.iter().map(|name| (*name).to_owned()).collect()))
    };
    Project { docker_compose, allows_variable: &|name| name == "LEGACY", signer, names_in }.manifest()
}

/// Each secret as `name path variables`.
fn summary(service: &str, top: &str) -> Vec<String> {
    let manifest = listed(&text(service, top), Some([1; 32])).unwrap().unwrap_or_default();
    let line =
        |(name, entry): (String, Entry)| format!("{name} {} {}", entry.path, Vec::from_iter(entry.variables.unwrap_or_default()).join(","));
    manifest.into_iter().map(line).collect()
}

fn checked(text: &str) -> Result<Compose<'_>, DeployError> {
    let manifest = listed(text, Some([1; 32]))?.unwrap_or_default();
    Compose::parse(text)?.with_secrets(&manifest).checked(&|name| name == "LEGACY")
}

#[test]
fn a_project_without_secrets_needs_no_signer_and_no_program() {
    assert_eq!(listed(&text("environment: {A: '${UNSET:-1}', B: '${LEGACY}'}", ""), None), Ok(None));
    assert_eq!(listed(&text("volumes: ['/dstack/util:/util:ro']", ""), None), Ok(Some(Manifest::new())));
}

#[test]
fn of_dotenv_only_the_used_variables_are_listed_unless_it_is_an_env_file() {
    assert_eq!(summary("environment: {A: '${KEY}', B: '${LEGACY}'}", ""), ["env .env KEY"]);
    assert_eq!(summary("environment: [KEY]", ""), ["env .env KEY"]);
    assert_eq!(summary("env_file: [./.env, {path: none.env, required: false}]", ""), ["env .env KEY,LEGACY,UNUSED"]);
    assert_eq!(
        summary("env_file: ./config/app.env", "secrets: {db: {file: ./db.txt}}"),
        ["config_app.env config/app.env A,B", "db db.txt "]
    );
}

#[test]
fn the_nearest_signer_counts() {
    let [own, top] = [2, 3].map(|byte| hex::encode([byte * 0x51; 32]));
    let secrets = format!(
        "a: {{file: a, x-dstack: {{signer: {own}, min_version: 2}}}}, b: {{file: b}}, c: {{file: c, x-dstack: {{unsigned: true}}}}"
    );
    let manifest = listed(&text("", &format!("x-dstack: {{signer: {top}}}\nsecrets: {{{secrets}}}")), Some([1; 32])).unwrap().unwrap();
    let found = Vec::from_iter(manifest.into_values().map(|entry| (entry.signer, entry.min_version)));
    assert_eq!(found, [(Some(own), 2), (Some(top), 0), (None, 0)]);
}

#[test]
fn a_secret_that_a_host_could_forge_or_that_would_leave_memory_is_refused() {
    assert!(listed(&text("environment: [KEY]", ""), None).unwrap_err().to_string().contains(".env has no signer"));
    for (secret, words) in [
        ("a: {environment: KEY}", "into the container's disk"),
        ("a: {file: ../a}", "cannot hold a secret"),
        ("a: {file: ./persistent/a}", "cannot hold a secret"),
        ("a: {file: util/dstack-util}", "cannot hold a secret"),
        ("a: {file: '${KEY}'}", "cannot hold a secret"),
        ("a: {file: x}, b: {file: ./x}", "the file of the secret a"),
        ("a: {file: a, x-dstack: {signer: abc}}", "not 64 hex digits"),
        ("a: {file: a, x-dstack: {singer: abc}}", "another member"),
        ("'.a': {file: a}", "not beginning with a dot"),
    ] {
        let error = listed(&text("", &format!("secrets: {{{secret}}}")), Some([1; 32])).unwrap_err().to_string();
        assert!(error.contains(words), "{secret}: {error}");
    }
    assert!(listed(&text("env_file: none.env", ""), Some([1; 32])).unwrap_err().to_string().contains("there is no none.env"));
    assert!(listed(&text("env_file: [{path: .env, format: raw}]", ""), Some([1; 32])).unwrap_err().to_string().contains("default format"));
}

#[test]
fn a_sealed_variable_chooses_nothing_but_a_value() {
    for service in [
        "command: [run, '${KEY}']",
        "entrypoint: $KEY",
        "volumes: ['${KEY}:/data']",
        "user: ${KEY}",
        "healthcheck: {test: 'check $KEY'}",
        "environment: ['${KEY}=1']",
        "environment: ['${KEY}']",
        "environment: {A: '${KEY:+yes}'}",
    ] {
        let error = checked(&text(service, "")).unwrap_err().to_string();
        assert!(error.contains("uses KEY of .env, which is sealed"), "{service}: {error}");
    }
    assert!(checked(&text(r#"environment: {A: "\0env/KEY\0\0"}"#, "")).unwrap_err().to_string().contains("NUL"));
}

#[test]
fn environment_overrides_env_file_as_in_docker() {
    let service = "env_file: config/app.env\n    environment: {<<: *common, A: public, KEY: null}";
    let text = format!("x-common: &common {{URL: 'db://me:${{KEY:-none}}@db'}}\n{}", text(service, ""));
    let compose = checked(&text).unwrap();
    let secret = |path: &str, if_empty: &str| ValuePart::Secret { path: path.to_owned(), if_empty: if_empty.to_owned() };
    let expected = [
        ("B", vec![secret("config_app.env/B", "")]),
        ("KEY", vec![secret("env/KEY", "")]),
        ("URL", vec![ValuePart::Text("db://me:".to_owned()), secret("env/KEY", "none"), ValuePart::Text("@db".to_owned())]),
    ];
    assert_eq!(
        compose.sealed_environment(&compose.document()["services"]["web"]),
        expected.map(|(name, parts)| (name.to_owned(), parts)).into()
    );
}
