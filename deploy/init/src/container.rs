//! The namespaces, mounts and privileges of a service.
//!
//! The first process starts a copy of itself in a new process namespace. That copy does the rest, and becomes the service's program.
//! Services share the network and the kernel, and are not a defence against each other.

use std::ffi::CString;
use std::fs;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, anyhow};
use dstack_init::plan::{Bind, Plan, SECRETS_FOLDER, Service, ValuePart};
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::mount::{MountFlags, mount, mount_bind, mount_move, mount_remount};
use rustix::thread::{self, CapabilitySet, Gid, Uid, UnshareFlags};

pub(crate) const ENTER: &str = "--enter-service";
pub(crate) const CHECK: &str = "--check-service";
/// Docker's default set, without `MKNOD` and `SYS_CHROOT`: here no device filter and no seccomp profile back them.
const CAPABILITIES: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::SETPCAP)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::AUDIT_WRITE)
    .union(CapabilitySet::SETFCAP);
/// Name, major and minor number. `/dev/nsm` is not among them, so only the agent can attest.
const DEVICES: [(&str, u32, u32); 6] = [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)];

/// Starts the service `name` as the first process of a new namespace, with its output on pipes.
pub(crate) fn spawn(name: &str) -> anyhow::Result<Child> {
    in_thread(|| {
        unshare(UnshareFlags::NEWPID)?;
        Ok(own(&[ENTER, name]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
    })
}

/// Starts the health check of the service `name`, whose first process is `pid`.
pub(crate) fn spawn_check(name: &str, pid: u32) -> anyhow::Result<Child> {
    in_thread(|| {
        join(&pid.to_string(), "pid")?;
        Ok(own(&[CHECK, name, &pid.to_string()]).stdout(Stdio::null()).spawn()?)
    })
}

/// Becomes the service. Returns only on failure.
pub(crate) fn enter(plan: &Plan, name: &str) -> anyhow::Result<()> {
    let service = plan.services.get(name).context("no such service")?;
    let secrets = sealed_environment(service)?;
    unshare(UnshareFlags::NEWNS | UnshareFlags::NEWIPC | UnshareFlags::NEWUTS)?;
    rustix::system::sethostname(name.as_bytes())?;
    change_root(service).with_context(|| format!("cannot mount the files of {name}"))?;
    execute(service, &service.command, secrets)
}

/// Becomes the health check of a service. Returns only on failure.
pub(crate) fn check(plan: &Plan, name: &str, pid: &str) -> anyhow::Result<()> {
    let service = plan.services.get(name).context("no such service")?;
    let secrets = sealed_environment(service)?;
    // The mount namespace is last, because it hides this `/proc`.
    ["ipc", "uts", "mnt"].into_iter().try_for_each(|kind| join(pid, kind))?;
    execute(service, &service.health_check.as_ref().context("no health check")?.command, secrets)
}

/// Reads the variables with secrets, while the files outside the service's root are still visible.
fn sealed_environment(service: &Service) -> anyhow::Result<Vec<(&String, String)>> {
    let read = |part: &ValuePart| match part {
        ValuePart::Text(text) => Ok(text.clone()),
        ValuePart::Secret { path, if_empty } => {
            let value =
                fs::read_to_string(Path::new(SECRETS_FOLDER).join(path)).with_context(|| format!("cannot read the secret {path}"))?;
            Ok(if value.is_empty() { if_empty.clone() } else { value })
        }
    };
    service.sealed_environment.iter().map(|(name, parts)| Ok((name, parts.iter().map(read).collect::<anyhow::Result<_>>()?))).collect()
}

/// A thread that has changed the process namespace of its children cannot start threads, so it is used once.
fn in_thread(start: impl FnOnce() -> anyhow::Result<Child> + Send) -> anyhow::Result<Child> {
    std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, start)?.join().map_err(|_| anyhow!("a thread panicked"))?)
}

fn own(arguments: &[&str]) -> Command {
    let mut command = Command::new("/init");
    command.args(arguments).env_clear().stdin(Stdio::null());
    command
}

#[expect(deprecated, reason = "it is unsound only with the flag FILES, which is never given")]
fn unshare(flags: UnshareFlags) -> anyhow::Result<()> {
    thread::unshare(flags).context("cannot make a namespace")
}

fn join(pid: &str, kind: &str) -> anyhow::Result<()> {
    Ok(thread::move_into_link_name_space(fs::File::open(format!("/proc/{pid}/ns/{kind}"))?.as_fd(), None)?)
}

enum Mount<'a> {
    Bind(&'a Bind),
    /// With its options.
    Tmpfs(&'a str),
}

fn change_root(service: &Service) -> anyhow::Result<()> {
    let (root, closed) = (&service.root, MountFlags::NOSUID | MountFlags::NODEV);
    let inside = |path: &str| format!("{root}{path}");
    mount_bind(root, root)?;
    mount("proc", inside("/proc"), "proc", closed | MountFlags::NOEXEC, c"")?;
    mount("sysfs", inside("/sys"), "sysfs", closed | MountFlags::NOEXEC | MountFlags::RDONLY, c"")?;
    // These would let the service's root user run programs outside its namespaces, or end the enclave.
    for path in ["/proc/sys", "/proc/sysrq-trigger"].map(inside).iter().filter(|path| fs::exists(path).unwrap_or(false)) {
        mount_bind(path, path)?;
        mount_remount(path, MountFlags::BIND | MountFlags::RDONLY, "")?;
    }
    mount_devices(&inside("/dev"))?;
    // An outer mount point comes first, and hides those that the builder made below it.
    let tmpfs = service.tmpfs.iter().map(|(target, options)| (target, Mount::Tmpfs(options)));
    let mut mounts: Vec<_> = service.binds.iter().map(|bind| (&bind.target, Mount::Bind(bind))).chain(tmpfs).collect();
    mounts.sort_by_key(|(target, _)| *target);
    for (target, kind) in mounts {
        let target = inside(target);
        require_no_link(&target)?;
        make_mount_point(&target, matches!(kind, Mount::Bind(bind) if !Path::new(&bind.source).is_dir()))?;
        match kind {
            Mount::Bind(bind) => {
                require_no_link(&bind.source)?;
                mount_bind(&bind.source, &target)?;
                if bind.is_read_only {
                    mount_remount(&target, MountFlags::BIND | MountFlags::RDONLY, "")?;
                }
            }
            Mount::Tmpfs(options) => mount("tmpfs", &target, "tmpfs", closed, CString::new(options)?.as_c_str())?,
        }
    }
    if service.is_read_only {
        mount_remount(root, MountFlags::BIND | MountFlags::RDONLY, "")?;
    }
    // The kernel has no pivot_root(2) away from a ramdisk.
    std::env::set_current_dir(root)?;
    mount_move(".", "/")?;
    Ok(rustix::process::chroot(".")?)
}

/// The builder has resolved every link, so one that is on `path` now was made by a service before its restart. The mounts are made outside
/// the service's root, where such a link would lead to the files of the agent or of another service.
fn require_no_link(path: &str) -> anyhow::Result<()> {
    match Path::new(path).ancestors().find(|part| part.is_symlink()) {
        Some(link) => Err(anyhow!("expected a folder or file at {}, got a symbolic link; restart the enclave", link.display())),
        None => Ok(()),
    }
}

fn make_mount_point(target: &str, is_file: bool) -> std::io::Result<()> {
    match target.rsplit_once('/').filter(|_| is_file) {
        _ if fs::exists(target)? => Ok(()),
        Some((folder, _)) => fs::create_dir_all(folder).and_then(|()| fs::write(target, "")),
        None => fs::create_dir_all(target),
    }
}

fn mount_devices(folder: &str) -> anyhow::Result<()> {
    let at = |name: &str| format!("{folder}/{name}");
    mount("tmpfs", folder, "tmpfs", MountFlags::NOSUID, c"mode=755")?;
    for (name, major, minor) in DEVICES {
        mknodat(CWD, at(name), FileType::CharacterDevice, Mode::empty(), makedev(major, minor))?;
        fs::set_permissions(at(name), fs::Permissions::from_mode(0o666))?;
    }
    for (name, number) in [("fd", ""), ("stdin", "/0"), ("stdout", "/1"), ("stderr", "/2")] {
        symlink(format!("/proc/self/fd{number}"), at(name))?;
    }
    fs::create_dir(at("shm"))?;
    Ok(mount("tmpfs", at("shm"), "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, c"mode=1777")?)
}

/// Drops the privileges and executes `command`. This process has one thread, so the calls for a thread suffice.
fn execute(service: &Service, command: &[String], secrets: Vec<(&String, String)>) -> anyhow::Result<()> {
    let kept = if service.drops_capabilities { CapabilitySet::empty() } else { CAPABILITIES };
    for capability in (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit)).filter(|one| !kept.contains(*one)) {
        match thread::remove_capability_from_bounding_set(capability) {
            // The kernel has no such capability.
            Ok(()) | Err(rustix::io::Errno::INVAL) => {}
            Err(error) => return Err(error).context("cannot drop a capability"),
        }
    }
    let (uid, gid) = (Uid::from_raw(service.user.uid), Gid::from_raw(service.user.gid));
    // Programs open /dev/stdout and /dev/stderr, which only the owner of the pipes may do.
    for stream in ["/proc/self/fd/1", "/proc/self/fd/2"] {
        if rustix::fs::stat(stream).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo) {
            rustix::fs::chown(stream, Some(uid), None)?;
        }
    }
    thread::set_thread_groups(&service.user.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
    thread::set_thread_gid(gid)?;
    thread::set_thread_uid(uid)?;
    let (program, arguments) = command.split_first().context("no command")?;
    let error = Command::new(program).args(arguments).envs(&service.environment).envs(secrets).current_dir(&service.working_dir).exec();
    Err(error).with_context(|| format!("cannot run {program}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_anywhere_on_the_path_of_a_mount_is_refused() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("data/inner")).unwrap();
        symlink("/", root.join("data/replaced")).unwrap();
        symlink("/nowhere", root.join("data/dangling")).unwrap();
        let is_accepted = |path: &str| require_no_link(root.join(path).to_str().unwrap()).is_ok();
        assert_eq!(["data/inner", "data/new/point"].map(is_accepted), [true; 2]);
        assert_eq!(["data/replaced", "data/replaced/etc", "data/dangling/point"].map(is_accepted), [false; 3]);
    }
}
