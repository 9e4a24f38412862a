//! Our unpacking of images against umoci's, through a real registry.

use std::fs;
use std::process::Command;
use std::time::Duration;

use dstack_deploy::image::{Digest, Layouts, Reference, Source};
use dstack_processes::{ClusterError, Process, free_port, until};
use dstack_testkit::images;

use super::{has, sh};

/// A further layer: an opaque folder, a file behind a link, a long name, a FIFO, a set-user-ID file, and a folder that becomes a file.
const LAYER: &str = "mkdir -p top/etc top/bin; : > top/etc/.wh..wh..opq; echo new > top/etc/new; echo tool > top/bin/tool
    chmod 4711 top/bin/tool; mkfifo top/pipe; echo file > top/var; echo long > top/$(printf %0200d 1)
    tar -C top --owner=5 --group=6 -cf top.tar etc bin/tool pipe var $(printf %0200d 1)
    umoci raw add-layer --image images/sample:1 top.tar
    umoci config --image images/sample:1 --tag arm --architecture arm64";
const LISTING: &str = "find . -mindepth 1 \\( -type d -printf '%p %y %m %U:%G\\n' -o -printf '%p %y %m %U:%G %n %l\\n' \\) | sort
    find . -type f -links 1 -o -name busybox | sort | xargs sha256sum";

#[test]
fn files_from_a_registry_equal_those_of_umoci() {
    if !has(&["umoci", "skopeo", "docker-registry", "cpio"]) {
        return;
    }
    let scratch = tempfile::tempdir().unwrap();
    let (dir, host) = (scratch.path(), format!("127.0.0.1:{}", free_port().unwrap()));
    images::sample(&dir.join("images")).unwrap();
    sh(dir, LAYER);
    let config = format!("version: 0.1\nstorage: {{filesystem: {{rootdirectory: {}/store}}}}\nhttp: {{addr: '{host}'}}\n", dir.display());
    fs::write(dir.join("registry.yml"), config).unwrap();
    let _registry = Process::spawn(
        "registry",
        Command::new(sh(dir, "command -v docker-registry").trim()).arg("serve").arg(dir.join("registry.yml")),
        &dir.join("log"),
    )
    .unwrap();
    let connect =
        || std::net::TcpStream::connect(&host).map_err(|error| ClusterError::Unexpected { from: host.clone(), got: error.to_string() });
    until("the registry", Duration::from_secs(60), connect).unwrap();

    // Only root can give files their owners.
    let rootless = if rustix::process::geteuid().is_root() { "" } else { "--rootless" };
    let expected = sh(dir, &format!("umoci unpack {rootless} --image images/sample:1 bundle >&2; cd bundle/rootfs; {LISTING}"));
    assert!(expected.contains("./usr/bin/tool f 4711") && !expected.contains("./old") && !expected.contains("./etc/passwd"), "{expected}");
    for (name, options) in [("docker", "--format v2s2"), ("zstd", "--dest-compress-format zstd")] {
        // Through a layout, because a registry that has a layer keeps it as it is.
        let copy = "skopeo --insecure-policy copy --quiet --dest-tls-verify=false";
        sh(
            dir,
            &format!(
                "{copy} {options} oci:images/sample:1 dir:{name}.copy --dest-compress; {copy} --preserve-digests dir:{name}.copy docker://{host}/{name}:1"
            ),
        );
        let image = Reference::parse(&format!("{host}/{name}:1")).unwrap();
        let digest = Source::Registries.resolve(&image).unwrap();
        assert_eq!(digest, Digest::of(&fs::read(dir.join(format!("{name}.copy/manifest.json"))).unwrap()));
        fs::write(dir.join("ramdisk"), Source::Registries.unpack(&image, digest).unwrap().files.ramdisk()).unwrap();
        assert_eq!(sh(dir, &format!("mkdir {name}; cd {name}; cpio --quiet -id < ../ramdisk; {LISTING}")), expected, "{name}");
    }

    let error = |source: &Source, name: &str| {
        let image = Reference::parse(name).unwrap();
        source.resolve(&image).and_then(|digest| source.unpack(&image, digest)).unwrap_err().to_string()
    };
    assert!(error(&Source::Registries, &format!("{host}/zstd:2")).contains("has no such image (404)"));
    let local = Source::Local(Layouts::open(&dir.join("images")).unwrap());
    assert_eq!(error(&local, "sample:arm"), "image sample:arm: is for linux/arm64");
    sh(dir, "cd images/sample/blobs/sha256; printf x | dd of=$(ls -S | head -n 1) bs=1 seek=999 conv=notrunc status=none");
    assert!(error(&local, "sample:1").starts_with("image sample:1: expected sha256:"));
}

/// Adds a tag to the sample's layout for each way to make one digest stand for two images.
const AMBIGUOUS: &str = r#"cd images/sample; python3 - <<'EOF'
import hashlib, json
def get(descriptor): return json.load(open("blobs/" + descriptor["digest"].replace(":", "/")))
def put(like, document):
    text = json.dumps(document).encode()
    open("blobs/sha256/" + hashlib.sha256(text).hexdigest(), "wb").write(text)
    return {"mediaType": like["mediaType"], "digest": "sha256:" + hashlib.sha256(text).hexdigest(), "size": len(text)}
index = json.load(open("index.json"))
own = index["manifests"][0]
manifest = get(own)
config, layers = get(manifest["config"]), manifest["layers"]
with_config = lambda **members: manifest | {"config": put(manifest["config"], config | members)}
diff_ids = config["rootfs"]["diff_ids"]
first_only = with_config(rootfs={"type": "layers", "diff_ids": diff_ids[:1]}) | {"layers": layers[:1]}
for tag, document in {
    "layers": first_only | {"layers": layers, "Layers": layers[:1]},
    "long-s": first_only | {"layers": layers, "layer\u017f": layers[:1]},
    "cmd": with_config(config={"Cmd": ["hidden"], "cmd": ["shown"]}),
    "both": first_only | {"manifests": [own | {"platform": {"os": "linux", "architecture": "amd64"}}]},
    "type": manifest | {"mediaType": "application/vnd.oci.image.index.v1+json"},
    "no-layer": manifest | {"layers": [layers[0], layers[1] | {"mediaType": "text/plain"}]},
    "fewer-ids": first_only | {"layers": layers},
    "other-id": with_config(rootfs={"type": "layers", "diff_ids": diff_ids[:1] * 2}),
    "labels": with_config(config={"Labels": {"user": "a", "CMD": "b"}, "Volumes": {"env": {}}}),
}.items():
    index["manifests"].append(put(own, document) | {"annotations": {"org.opencontainers.image.ref.name": tag}})
json.dump(index, open("index.json", "w"))
EOF"#;

#[test]
fn an_image_that_umoci_reads_differently_is_refused() {
    if !has(&["umoci", "python3"]) {
        return;
    }
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    images::sample(&dir.join("images")).unwrap();
    sh(dir, AMBIGUOUS);

    // By the exact names, these have the second layer, which removes `old`, or they run `hidden`. Go's decoder sees otherwise.
    let unpack = |tag: &str| format!("umoci unpack --rootless --image images/sample:{tag} {tag} >&2");
    sh(dir, &format!("{}; [ ! -e 1/rootfs/old ]", unpack("1")));
    for tag in ["layers", "long-s"] {
        sh(dir, &format!("{}; [ -e {tag}/rootfs/old ]", unpack(tag)));
    }
    sh(dir, &format!("{}; grep -q shown cmd/config.json", unpack("cmd")));

    let source = Source::Local(Layouts::open(&dir.join("images")).unwrap());
    let unpacked = |tag: &str| {
        let image = Reference::parse(&format!("sample:{tag}")).unwrap();
        source.resolve(&image).and_then(|digest| source.unpack(&image, digest)).map(drop).map_err(|error| error.to_string())
    };
    for (tag, sentence) in [
        ("layers", r#"has a member "Layers", which other tools read as "layers""#),
        ("long-s", r#"which other tools read as "layers""#),
        ("cmd", r#"has a member "cmd", which other tools read as "Cmd""#),
        ("both", "both an index and a manifest"),
        ("type", "expected the media type application/vnd.oci.image.manifest"),
        ("no-layer", r#"has a layer of the media type "text/plain""#),
        ("fewer-ids", "has 2 layers and 1 diff ids"),
        ("other-id", "layer 2: expected the diff id"),
    ] {
        assert!(unpacked(tag).is_err_and(|error| error.contains(sentence)), "{tag}: {:?}", unpacked(tag));
    }
    assert_eq!(unpacked("labels"), Ok(()));
}
