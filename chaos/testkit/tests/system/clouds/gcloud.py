#!/usr/bin/env python3
"""Stands in for gcloud and a project. A machine is a node's process, with the configuration in its image, on an emulated TEE.

Every start is on another host and alternates between two firmwares, as after Google's maintenance. The file `fault` changes the next start.
The call whose number is in CUT fails.
"""
import hashlib, json, os, pathlib, re, signal, subprocess, sys, time

HERE = pathlib.Path(__file__).parent
FIRMWARES = ["07" * 48, "9bf86e6280ec4282b8b5822d8166410a456cdb720109aa799f0011fa63df1de3ee5e35e293fc410c061433163acb03a6"]
UNPACK = """tar -xzf "$1"; mcopy -o -i disk.raw@@1M ::EFI/BOOT/BOOTX64.EFI program; objcopy -O binary -j .initrd program ramdisk
cpio --quiet -id 'etc/node.toml' 'etc/roots/*' < ramdisk; rm disk.raw program ramdisk"""

with open(HERE / "calls", "a") as calls:
    print(*sys.argv[1:], "", sep="\t", file=calls)
number = len((HERE / "calls").read_text().splitlines())
if str(number) == os.environ.get("CUT"):
    sys.exit(1)
words = [word for word in sys.argv[1:] if not word.startswith("--")]
flags = [word[2:].partition("=")[::2] for word in sys.argv[1:] if word.startswith("--")]
flag = dict(flags)
project = json.loads((HERE / "project").read_text()) if (HERE / "project").exists() else {}
pairs = lambda text: dict(pair.split("=") for pair in text.split(","))


def start(name, machine):
    home, image = HERE / machine["home"], project["disks"][machine["disks.deviceName=boot"]]["image"]
    home.mkdir(exist_ok=True)
    fault = json.loads((HERE / "fault").read_text()).get(name, {}) if (HERE / "fault").exists() else {}
    machine["starts"] += 1
    rtmr0 = hashlib.sha384(bytes(number)).hexdigest()
    booted = fault.get("mrtd", FIRMWARES[machine["starts"] % 2]) + rtmr0 + fault.get("registers", project["images"][image]["registers"])
    spec = f"{fault.get('host', f'host-{number}')}=tee,platform=gcp-tdx,instance={machine['home']},booted={booted}"
    spec += ",pcr2=" + fault.get("pcr2", project["images"][image]["pcr2"])
    run = lambda words, log, **more: subprocess.Popen(words, cwd=home, stdout=open(home / log, "w"), stderr=subprocess.STDOUT, **more).pid
    machine["pids"] = [run(["dstack-emulator", "tee", "--dir", HERE / "roots", "--machine", spec], "tee.log")]
    while not (found := re.search(r"identity=\w{24}(\w+)\nready", (home / "tee.log").read_text())):
        time.sleep(0.02)
    machine["id"] = int(found[1], 16)
    config = (HERE / image / "etc/node.toml").read_text().replace("0.0.0.0", machine["address"]).replace('"/etc', f'"{HERE / image}/etc')
    (home / "node.toml").write_text(re.sub('"/(run|data)', r'"\1', re.sub('"gcp;.*"', '"software:tee"', config)))
    machine["pids"].append(run(["dstack-kms", "--config", "node.toml"], "node.log"))


def stop(machine):
    for pid in machine.pop("pids", []):
        os.kill(pid, signal.SIGKILL)


def holds(term, name, item):
    if term.startswith("NOT "):
        return not holds(term[4:], name, item)
    key, value = re.split("[~:=]", term, maxsplit=1)
    if term[len(key)] == "~":
        return re.search(value, name if key == "name" else item.get(key, ""))
    return term in item or item.get(key) == value


if words[0] == "projects":
    print(4711)
elif words[:2] == ["storage", "cp"]:
    (HERE / "upload").write_bytes(pathlib.Path(words[2]).read_bytes())
elif words[:3] == ["storage", "buckets", "describe"]:
    print(4711) if "buckets" in project else sys.exit(1)
elif words[:3] == ["storage", "buckets", "create"]:
    project["buckets"] = {}
elif words[0] == "compute":
    _, kind, verb, name = (words + [""])[:4]
    items = project.setdefault(kind, {})
    assert verb == "list" or (name in items) != (verb == "create"), f"{kind} {verb} {name}"
    if verb == "list":
        print(*[name for name, item in items.items() if all(holds(term, name, item) for term in flag["filter"].split(" AND "))], end="")
    elif verb == "describe":
        print(items[name][flag["format"][6:-1]])
    elif verb == "create":
        items[name] = flag
    item = items.get(name, {})
    item.update({f"labels.{key}": value for key, value in pairs(flag.get("labels") or flag.get("update-labels") or "a=b").items()})
    if (kind, verb) == ("addresses", "create"):
        item["address"] = f"{os.environ['NETWORK']}.{number % 250 + 1}"
    elif (kind, verb) == ("images", "create"):
        (HERE / name).mkdir(exist_ok=True)
        subprocess.run(["sh", "-ec", UNPACK, "sh", HERE / "upload"], cwd=HERE / name, check=True)
        measured = json.loads((HERE / "up/identity.json").read_text())["images"]["gcp"]
        item.update(registers="".join(measured["registers"]), pcr2=measured["vtpm_pcr2"])
    elif (kind, verb) == ("instances", "create"):
        disks = [pairs(value) | {"zone": flag["zone"]} for key, value in flags if key == "create-disk"]
        project.setdefault("disks", {}).update({disk["name"]: disk for disk in disks})
        item.update({"home": f"{name}.{number}", "starts": 0, "disks.deviceName=boot": disks[0]["name"]})
        item["address"] = pairs(flag["network-interface"])["address"]
        start(name, item)
    elif verb == "start":
        start(name, item)
    elif verb in ("stop", "delete"):
        assert verb == "stop" or item.get("deletionProtection") != "true"
        stop(items.pop(name) if verb == "delete" else item)
    elif verb == "detach-disk":
        del item["disks.deviceName=boot"]
    elif verb == "attach-disk":
        item["disks.deviceName=boot"] = flag["disk"]
    elif verb == "update" and ("deletion-protection" in flag or "no-deletion-protection" in flag):
        item["deletionProtection"] = str("deletion-protection" in flag).lower()
(HERE / "project").write_text(json.dumps(project, indent=1))
