//! `dstack evidence` against real vectors and live servers, including the schema of its JSON output.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use dstack_attest::wire::{Attestation, PlatformEvidence};
use dstack_emulator::{Host, Machine, Measured, SoftwareRoots, guest_image};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_tee::Device as _;
use serde_json::Value;

fn dstack(arguments: &[&str]) -> (Output, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_dstack")).args(arguments).output().unwrap();
    let text = String::from_utf8(output.stdout.clone()).unwrap();
    (output, text)
}

/// The folder of the vectors; `None` if it is absent, which is a failure in CI.
fn vectors() -> Option<PathBuf> {
    let beside = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/vectors");
    let folder = std::env::var_os("DSTACK_VECTORS").map_or(beside, PathBuf::from);
    if folder.join("manifest.json").exists() {
        return Some(folder);
    }
    assert!(std::env::var_os("CI").is_none(), "CI has the vectors: {}", folder.display());
    eprintln!("skipped: no vectors in {}", folder.display());
    None
}

/// Paths of the files of `roles` in a platform's first valid real vector, and the vector's time.
fn real(folder: &Path, platform: &str, roles: &[&str]) -> (Vec<String>, String) {
    let manifest: Value = serde_json::from_slice(&std::fs::read(folder.join("manifest.json")).unwrap()).unwrap();
    let good = |vector: &&Value| vector["platform"] == platform && vector["kind"] == "real" && vector["expect"]["result"] == "ok";
    let vector = manifest["vectors"].as_array().unwrap().iter().find(good).unwrap();
    let path = |role: &&str| folder.join(vector["files"][*role]["path"].as_str().unwrap()).to_str().unwrap().to_owned();
    (roles.iter().map(path).collect(), vector["valid_at"].as_str().unwrap().to_owned())
}

/// Returns the violations of `schema`. Supports the subset of JSON Schema that docs/evidence.schema.json uses.
fn misfits(schema: &Value, value: &Value, at: &str) -> Vec<String> {
    let mut found = Vec::new();
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    let types: Vec<&str> = match &schema["type"] {
        Value::String(one) => vec![one],
        Value::Array(several) => several.iter().map(|one| one.as_str().unwrap()).collect(),
        _ => vec![kind],
    };
    if !types.contains(&kind) {
        found.push(format!("{at}: {kind}, not {types:?}"));
    }
    if schema.get("const").is_some_and(|only| only != value) || schema["enum"].as_array().is_some_and(|all| !all.contains(value)) {
        found.push(format!("{at}: {value}"));
    }
    if let Value::Object(members) = value {
        for name in schema["required"].as_array().into_iter().flatten() {
            if !members.contains_key(name.as_str().unwrap()) {
                found.push(format!("{at}: lacks {name}"));
            }
        }
        for (name, member) in members {
            match schema["properties"].get(name) {
                Some(inner) => found.extend(misfits(inner, member, &format!("{at}.{name}"))),
                None if schema["additionalProperties"] == false => found.push(format!("{at}: has {name}")),
                None => {}
            }
        }
    }
    for item in value.as_array().into_iter().flatten().filter(|_| schema.get("items").is_some()) {
        found.extend(misfits(&schema["items"], item, &format!("{at}[]")));
    }
    found
}

fn fits_the_schema(text: &str) -> Value {
    let schema = std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/evidence.schema.json")).unwrap();
    let (schema, value): (Value, Value) = (serde_json::from_slice(&schema).unwrap(), serde_json::from_str(text).unwrap());
    assert_eq!(misfits(&schema, &value, "$"), Vec::<String>::new(), "{text}");
    value
}

#[test]
fn the_schema_check_notices_what_does_not_fit() {
    let schema =
        serde_json::json!({"type": "object", "required": ["a"], "additionalProperties": false, "properties": {"a": {"type": "string"}}});
    assert_eq!(misfits(&schema, &serde_json::json!({"a": "x"}), "$").len(), 0);
    assert_eq!(misfits(&schema, &serde_json::json!({"a": 1, "b": 2}), "$").len(), 2);
    assert_eq!(misfits(&schema, &serde_json::json!({}), "$").len(), 1);
}

#[test]
fn a_real_quote_and_its_tampered_copy_are_told_apart() {
    let Some(folder) = vectors() else { return };
    let (paths, at) = real(&folder, "tdx", &["quote", "collateral"]);
    let good = ["evidence", "verify", &paths[0], "--collateral", &paths[1], "--at", &at, "--json"];
    let (output, text) = dstack(&good);
    let value = fits_the_schema(&text);
    assert!(output.status.success() && value["result"] == "ok" && value["refusal"].is_null(), "{text}");
    assert_eq!(value["form"], "bare TDX quote");
    assert_eq!(value["proven"]["tcb_status"], "UpToDate");

    let dir = tempfile::tempdir().unwrap();
    let mut bytes = std::fs::read(&paths[0]).unwrap();
    // The byte is in the TD report, which the attestation key signed.
    bytes[200] ^= 1;
    let tampered = dir.path().join("quote");
    std::fs::write(&tampered, bytes).unwrap();
    let (output, text) = dstack(&["evidence", "verify", tampered.to_str().unwrap(), "--collateral", &paths[1], "--at", &at, "--json"]);
    let value = fits_the_schema(&text);
    assert_eq!((output.status.code(), value["refusal"]["class"].as_str()), (Some(1), Some("sig.body")), "{text}");

    // Evidence pasted as text works too.
    let hex = dir.path().join("hex");
    std::fs::write(&hex, hex::encode(std::fs::read(&paths[0]).unwrap())).unwrap();
    let (output, text) = dstack(&["evidence", "verify", hex.to_str().unwrap(), "--collateral", &paths[1], "--at", &at]);
    assert!(output.status.success() && text.starts_with("result=ok\n"), "{text}");
}

#[test]
fn a_real_document_is_verified_shown_and_explained() {
    let Some(folder) = vectors() else { return };
    let (paths, at) = real(&folder, "nitro", &["document"]);
    let (output, text) = dstack(&["evidence", "verify", &paths[0], "--at", &at, "--json"]);
    let value = fits_the_schema(&text);
    assert!(output.status.success() && value["proven"]["pcrs"]["0"].is_string(), "{text}");
    // Years later the document is too old; the output shows the expected and the actual value.
    let (output, text) = dstack(&["evidence", "explain", &paths[0], "--at", "2035-01-01T00:00:00Z"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text.contains("expected:") && text.contains("got:") && text.contains("time."), "{text}");
    let (output, text) = dstack(&["evidence", "show", &paths[0], "--json"]);
    let shown: Value = serde_json::from_str(&text).unwrap();
    assert!(output.status.success() && shown["verified"] == false, "{text}");
    assert_eq!(shown["claims"]["module_id"], value["proven"]["module_id"]);
}

#[test]
fn real_evidence_of_every_other_platform_is_verified_and_shown() {
    let Some(folder) = vectors() else { return };
    let verified = |evidence: &str, at: &str, more: &[&str]| {
        assert!(dstack(&["evidence", "show", evidence]).0.status.success(), "{evidence}");
        fits_the_schema(&dstack(&[&["evidence", "verify", evidence, "--at", at, "--json"], more].concat()).1)
    };
    let (paths, at) = real(&folder, "nitro-tpm", &["document"]);
    let tpm = verified(&paths[0], &at, &[]);
    assert!(tpm["form"] == "bare NitroTPM document" && tpm["proven"]["pcrs"]["14"].is_string(), "{tpm}");
    assert_eq!(verified(&paths[0], "2035-01-01T00:00:00Z", &[])["refusal"]["check"], "nitro-tpm.chain");

    let (paths, at) = real(&folder, "azure-tdx", &["quote", "collateral"]);
    let azure = verified(paths[0].strip_suffix("quote.bin").unwrap(), &at, &["--collateral", &paths[1]]);
    assert_eq!(azure["proven"]["ak_is_certified"], true, "{azure}");

    let snp = |report: &str, certificates: &str, at: &str| {
        let [report, certificates] = [report, certificates].map(|name| format!("{}/sev-snp/snp-{name}", folder.display()));
        let lenient = ["--collateral", &certificates, "--accept-missing-crl", "--accept-vlek", "--tcb", "UpToDate,OutOfDate"];
        verified(&format!("{report}/report.bin"), at, &lenient)
    };
    assert_eq!(snp("genoa-oak", "genoa-oak", "2026-01-15T00:00:00Z")["proven"]["product"], "Genoa");
    assert_eq!(snp("milan-vlek", "milan-vlek", "2025-06-15T00:00:00Z")["proven"]["product"], "Milan");
    let mixed = snp("milan-dstack", "milan-azure-style", "2026-07-01T00:00:00Z");
    assert_eq!(mixed["refusal"]["got"], "one of another chip", "{mixed}");
}

/// A cluster's folder and an operator's key, for machines under `roots`.
fn planned(dir: &Path, roots: &SoftwareRoots) -> [String; 2] {
    let file = |name: &str, content: &[u8]| {
        std::fs::write(dir.join(name), content).unwrap();
        dir.join(name).to_str().unwrap().to_owned()
    };
    file("collateral.json", roots.bundle());
    file("tdx.der", roots.tdx_root_der());
    file("nitro.der", roots.nitro_root_der());
    let node = Machine::tdx("node", roots).unwrap();
    let (machine, measurement) = (hex::encode(node.host().identity()), hex::encode(node.measurement()));
    let key = dir.join("op.key").to_str().unwrap().to_owned();
    let (output, text) = dstack(&["operator", "keygen", "--out", &key]);
    assert!(output.status.success());
    let public = text.lines().find_map(|line| line.rsplit_once('=').map(|(_, value)| value.to_owned())).unwrap();
    let plan = format!(
        "ca_algorithm = \"ed25519\"\n\
         timelock_s = 0\ncollateral = \"collateral.json\"\nsoftware_roots = [\"tdx.der\", \"nitro.der\"]\n[operators]\nk = 1\nkeys = [\"{public}\"]\n\
         [[seat]]\naddress = \"127.0.0.1:1\"\nplatform = \"tdx\"\nplatform_identity = \"{machine}\"\n\
         [[allowed_node]]\nplatform = \"tdx\"\nmeasurement = \"{measurement}\"\n"
    );
    let (plan, genesis) = (file("plan.toml", plan.as_bytes()), dir.join("cluster").to_str().unwrap().to_owned());
    let (output, text) = dstack(&["cluster", "plan", "--plan", &plan, "--out", &genesis]);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    [genesis, key]
}

#[test]
fn a_policy_takes_its_os_images_from_guests_that_the_operator_trusts() {
    let dir = tempfile::tempdir().unwrap();
    let roots = SoftwareRoots::generate(SystemClock::new().now()).unwrap();
    let [genesis, key] = planned(dir.path(), &roots);
    let evidence = |name: &str, machine: Machine| {
        let bytes = machine.evidence([7; 64]).unwrap();
        std::fs::write(dir.path().join(name), hex::encode(&bytes)).unwrap();
        (dir.path().join(name).to_str().unwrap().to_owned(), bytes)
    };
    // The app that the trusted guest runs is irrelevant to the policy.
    let (trusted, bytes) = evidence("trusted", Machine::tdx("trusted", &roots).unwrap().running(Measured::compose(b"{}")));
    let (larger, _) = evidence("larger", Machine::tdx("larger", &roots).unwrap().running(Measured::Foreign(Vec::new())));
    let (enclave, _) = evidence("enclave", Machine::nitro("enclave", &roots).unwrap().running(Measured::compose(b"{}")));
    let others = SoftwareRoots::generate(SystemClock::new().now()).unwrap();
    let (stranger, _) = evidence("stranger", Machine::tdx("stranger", &others).unwrap().running(Measured::compose(b"{}")));
    let PlatformEvidence::Tdx(td) = Attestation::decode(&bytes).unwrap().platform else { panic!("a TDX guest") };
    let quote = hex::encode(td.quote);

    let signed = dir.path().join("signed.bin");
    let proposed = |platforms: &str, more: &[&str]| {
        let _absent = std::fs::remove_file(&signed);
        let (app_id, hash) = ("03".repeat(20), "aa".repeat(32));
        let head =
            ["policy", "propose", "--genesis", &genesis, "--key", &key, "--base-version", "0", "--sign-only", signed.to_str().unwrap()];
        let what = ["--app-id", &app_id, "--name", "web", "--platform", platforms, "--compose-hash", &hash, "--class", "disk", "--yes"];
        let (output, text) = dstack(&[&head[..], &what, more].concat());
        (output.status.code().unwrap(), text + &String::from_utf8_lossy(&output.stderr))
    };
    let (image, larger_image) = (hex::encode(guest_image()), hex::encode(Measured::Foreign(Vec::new()).tdx_os_image()));
    for form in [&trusted, &quote] {
        let (code, told) = proposed("tdx", &["--os-evidence", form]);
        assert!(code == 0 && told.contains(&format!("os image      {image}\n")) && !told.contains(&larger_image), "{told}");
    }
    let (code, told) =
        proposed("tdx,nitro", &["--os-evidence", &trusted, "--os-evidence", &larger, "--os-evidence", &trusted, "--os-evidence", &enclave]);
    assert!(code == 0 && told.contains(&image) && told.contains(&larger_image), "one for each size of machine: {told}");
    let (code, told) = proposed("tdx", &["--os-evidence", &stranger]);
    assert!(code == 1 && told.contains("chain.untrusted_root"), "{told}");
    let (code, told) = proposed("tdx", &["--os-evidence", &enclave]);
    assert!(code == 2 && told.contains("is evidence of nitro"), "{told}");
    let (code, told) = proposed("tdx", &["--any-os-image"]);
    assert!(code == 2 && told.contains("--os-evidence FILE") && !signed.exists(), "{told}");
}

#[test]
fn evidence_of_google_cloud_must_show_the_built_os_and_measured_arguments() {
    let dir = tempfile::tempdir().unwrap();
    let roots = SoftwareRoots::generate(SystemClock::new().now()).unwrap();
    let [genesis, key] = planned(dir.path(), &roots);
    let file = |name: &str, content: String| {
        std::fs::write(dir.path().join(name), content).unwrap();
        dir.path().join(name).to_str().unwrap().to_owned()
    };
    // `built` and `booted` are the bytes of RTMR1 and RTMR2.
    let proposed = |built: [u8; 2], booted: [u8; 2], setting: &str| {
        let [rtmr1, rtmr2] = built.map(|byte| hex::encode([byte; 48]));
        file("identity.json", serde_json::json!({"gcp": {"rtmr1": rtmr1, "rtmr2": rtmr2}}).to_string());
        let (app_id, hash) = ("03".repeat(20), "aa".repeat(32));
        let policy = format!("app_id = '{app_id}'\nname = 'web'\nplatforms = ['gcp-tdx']\ncompose_hashes = ['{hash}']\nclasses = ['disk']");
        let host = Host::tdx("host", &roots).unwrap().with_instance("guest", &roots).unwrap();
        let host = host.booted_as(Some([7, 8, booted[0], booted[1]].map(|byte| [byte; 48])));
        let evidence = host.evidence(&Measured::Executable([0; 48]), &[0; 64], SystemClock::new().now()).unwrap();
        let (policy, evidence) = (file("policy.toml", format!("{policy}\n{setting}")), file("evidence", hex::encode(evidence)));
        let signed = dir.path().join("signed.bin");
        let _absent = std::fs::remove_file(&signed);
        let head = ["policy", "propose", "--genesis", &genesis, "--key", &key, "--base-version", "0", "--yes", "--sign-only"];
        let (output, text) = dstack(&[&head[..], &[signed.to_str().unwrap(), "--file", &policy, "--os-evidence", &evidence]].concat());
        (signed.exists(), text + &String::from_utf8_lossy(&output.stderr))
    };
    for (built, booted, setting, is_signed, sentence) in [
        ([1, 2], [1, 2], "", true, "os image"),
        ([1, 2], [3, 2], "", false, "expected rtmr1 0101"),
        ([1, 2], [1, 3], "", false, "expected rtmr2 0202"),
        ([1, 2], [1, 2], "min_firmware_svn = 1", false, "got one without a pinned endorsement"),
        ([1, 0], [1, 0], "", false, "got RTMR2 of zero"),
        ([1, 0], [1, 0], "accept_unmeasured_arguments = true", true, "UNMEASURED ones are accepted"),
    ] {
        let (signed, told) = proposed(built, booted, setting);
        assert!(signed == is_signed && told.contains(sentence), "{sentence}: {told}");
    }
}
