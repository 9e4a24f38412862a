//! The plan of one service: its definition over the defaults of its image, as Docker merges them.

use std::collections::BTreeMap;

use dstack_init::plan::{self, Bind, HealthCheck, PROXY_PORT, User};

use super::subset::{Definition, VolumeSource};
use crate::image::{Healthcheck, Image};
use crate::tree::{Content, Tree};

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Adds the service's files to `ramdisk`, and returns how to run it. `names` are those of all services. The error is a sentence.
pub(super) fn install(
    ramdisk: &mut Tree,
    name: &str,
    names: &[&str],
    definition: &Definition,
    image: Image,
) -> Result<plan::Service, String> {
    let Image { mut files, defaults } = image;
    let named = definition.user.as_ref().or(defaults.user.as_ref()).filter(|user| !user.is_empty());
    let (user, home) = user(&files, named.map_or("0", String::as_str))?;
    let (proxy, local) = (format!("http://127.0.0.1:{PROXY_PORT}"), format!("localhost,127.0.0.1,{}", names.join(",")));
    let mut environment = BTreeMap::new();
    let own = [("PATH", PATH), ("HOME", &home), ("HOSTNAME", name), ("HTTPS_PROXY", &proxy), ("https_proxy", &proxy)];
    let of_image = defaults.env.iter().flatten().filter_map(|assignment| assignment.split_once('='));
    let of_compose = definition.environment.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    for (name, value) in own.into_iter().chain([("NO_PROXY", local.as_str()), ("no_proxy", &local)]).chain(of_image).chain(of_compose) {
        environment.insert(name.to_owned(), value.to_owned());
    }
    // An entrypoint of the compose file voids the image's command.
    let command = definition.command.clone().or(defaults.cmd.filter(|_| definition.entrypoint.is_none()));
    let command: Vec<String> = definition.entrypoint.clone().or(defaults.entrypoint).into_iter().chain(command).flatten().collect();
    let working_dir = definition.working_dir.clone().or(defaults.working_dir).unwrap_or_default();
    let working_dir = if files.find(&working_dir).is_some() { inside(&files, &working_dir)? } else { folder(&mut files, &working_dir)? };
    require_program(&files, command.first().ok_or("has no command, and its image has none")?, &environment, &working_dir)?;

    ["proc", "sys", "dev"].into_iter().for_each(|name| files.add_folder(name.as_bytes()));
    // Docker replaces these files too, even if they are links.
    let etc = folder(&mut files, "/etc")?;
    files.add(&format!("{etc}/hosts"), 0o644, format!("127.0.0.1 localhost {}\n", names.join(" ")).into_bytes());
    files.add(&format!("{etc}/resolv.conf"), 0o644, Vec::new());
    let tmpfs = definition.tmpfs.iter().map(|(path, options)| Ok((folder(&mut files, path)?, options.clone())));
    let (tmpfs, mut binds) = (tmpfs.collect::<Result<Vec<_>, String>>()?, Vec::new());
    for volume in &definition.volumes {
        let (source, target) = match &volume.source {
            VolumeSource::Socket => (plan::SOCKET.to_owned(), inside(&files, &volume.target)?),
            VolumeSource::SocketFolder => (plan::SOCKET_FOLDER.to_owned(), folder(&mut files, &volume.target)?),
            VolumeSource::Secret(name) => (format!("{}/{name}", plan::SECRETS_FOLDER), inside(&files, &volume.target)?),
            VolumeSource::Util => (plan::UTIL_FOLDER.to_owned(), folder(&mut files, &volume.target)?),
            VolumeSource::Volatile(volume_name) => {
                let (source, is_in_image) = (format!("volumes/{volume_name}"), files.find(&volume.target).is_some());
                let target = folder(&mut files, &volume.target)?;
                // As in Docker, a volume that is still empty takes the owner and the content of the image's folder.
                if ramdisk.get(source.as_bytes()).is_none() || is_in_image && ramdisk.below(source.as_bytes()).next().is_none() {
                    ramdisk.copy(source.as_bytes(), &files, target.trim_start_matches('/').as_bytes());
                }
                (format!("/{source}"), target)
            }
        };
        // A service must not replace the socket or the program of the others.
        let is_read_only = volume.is_read_only || matches!(volume.source, VolumeSource::SocketFolder | VolumeSource::Util);
        binds.push(Bind { source, target, is_read_only });
    }
    // The image's own volumes stay writable below a read-only root.
    for path in defaults.volumes.iter().flat_map(BTreeMap::keys) {
        let target = folder(&mut files, path)?;
        let mut mounted = binds.iter().map(|bind: &Bind| &bind.target).chain(tmpfs.iter().map(|(target, _)| target));
        if definition.is_read_only && !mounted.any(|other| std::path::Path::new(&target).starts_with(other)) {
            binds.push(Bind { source: format!("/services/{name}{target}"), target, is_read_only: false });
        }
    }
    ramdisk.graft(format!("services/{name}").as_bytes(), files);
    Ok(plan::Service {
        root: format!("/services/{name}"),
        command,
        environment,
        sealed_environment: definition.sealed_environment.clone(),
        working_dir,
        user,
        drops_capabilities: definition.drops_capabilities,
        is_read_only: definition.is_read_only,
        binds,
        tmpfs,
        depends_on: definition.depends_on.clone(),
        restart: definition.restart,
        health_check: health_check(&definition.healthcheck, &defaults.healthcheck.unwrap_or_default()),
    })
}

/// The absolute path without symbolic links to which `path` leads.
fn inside(files: &Tree, path: &str) -> Result<String, String> {
    let resolved = files.resolve(path.as_bytes()).and_then(|resolved| String::from_utf8(resolved).ok());
    resolved.map(|resolved| format!("/{resolved}")).ok_or_else(|| format!("{path} leads to no usable path in the image"))
}

/// As [`inside`], and makes a folder there.
fn folder(files: &mut Tree, path: &str) -> Result<String, String> {
    let resolved = inside(files, path)?;
    if resolved == "/" && path.contains(|c| c != '/') || files.find(path).is_some_and(|inode| inode.content != Content::Folder) {
        return Err(format!("{path} is no folder in the image"));
    }
    files.add_folder(resolved.trim_start_matches('/').as_bytes());
    Ok(resolved)
}

fn require_program(files: &Tree, program: &str, environment: &BTreeMap<String, String>, working_dir: &str) -> Result<(), String> {
    let folders = match program.find('/') {
        Some(0) => vec![""],
        Some(_) => vec![working_dir],
        None => environment.get("PATH").map_or(PATH, String::as_str).split(':').collect(),
    };
    let mut found = folders.into_iter().filter_map(|folder| files.find(&format!("{folder}/{program}")));
    let exists = found.any(|inode| matches!(inode.content, Content::File(_)) && inode.mode & 0o111 != 0);
    if exists { Ok(()) } else { Err(format!("its image has no program {program}")) }
}

/// Resolves `USER[:GROUP]` by the image's own tables. Returns the home folder too.
fn user(files: &Tree, named: &str) -> Result<(User, String), String> {
    let table = |path: &str| match files.find(path).map(|inode| &inode.content) {
        Some(Content::File(text)) => String::from_utf8_lossy(text).lines().map(|row| row.split(':').map(str::to_owned).collect()).collect(),
        _ => Vec::<Vec<String>>::new(),
    };
    let (users, groups) = (table("/etc/passwd"), table("/etc/group"));
    let (user, group) = named.split_once(':').map_or((named, None), |(user, group)| (user, Some(group)));
    let number = |row: &[String], column: usize| row.get(column)?.parse::<u32>().ok();
    let is_named = |row: &[String], name: &str| row.get(if name.parse::<u32>().is_ok() { 2 } else { 0 }).is_some_and(|cell| cell == name);
    let id = |rows: &[Vec<String>], name: &str| {
        let found = name.parse().ok().or_else(|| number(rows.iter().find(|row| is_named(row, name))?, 2)).or((name == "root").then_some(0));
        // To the kernel the largest number means "unchanged", which would leave the service root.
        found.filter(|id| *id != u32::MAX).ok_or_else(|| format!("its image has no user or group {name}"))
    };
    let row = users.iter().find(|row| is_named(row, user));
    let is_member = |group: &&Vec<String>| {
        group.get(3).zip(row).is_some_and(|(list, row)| list.split(',').any(|name| row.first().is_some_and(|own| own == name)))
    };
    let (gid, groups) = match group {
        Some(group) => (id(&groups, group)?, Vec::new()),
        None => {
            let further = groups.iter().filter(is_member).filter_map(|group| number(group, 2)).filter(|id| *id != u32::MAX).collect();
            (id(&groups, row.and_then(|row| row.get(3)).map_or("0", String::as_str))?, further)
        }
    };
    Ok((User { uid: id(&users, user)?, gid, groups }, row.and_then(|row| row.get(5)).cloned().unwrap_or("/".to_owned())))
}

/// Each member of `own` overrides that of the image, and Docker's defaults fill the rest.
fn health_check(own: &Healthcheck, image: &Healthcheck) -> Option<HealthCheck> {
    let command = match (if own.test.is_empty() { &image.test } else { &own.test }).split_first()? {
        (kind, words) if kind == "CMD" => words.to_vec(),
        (kind, words) if kind == "CMD-SHELL" => vec!["/bin/sh".to_owned(), "-c".to_owned(), words.join(" ")],
        _ => return None,
    };
    let merged = |member: fn(&Healthcheck) -> u64, default: u64| [own, image].map(member).into_iter().find(|n| *n > 0).unwrap_or(default);
    let [interval_ms, timeout_ms, start_ms] =
        [merged(|c| c.interval, 30_000_000_000), merged(|c| c.timeout, 30_000_000_000), merged(|c| c.start_period, 0)]
            .map(|ns| ns / 1_000_000);
    let deadline_ms = merged(|check| check.retries, 3).saturating_mul(interval_ms + timeout_ms).saturating_add(start_ms);
    Some(HealthCheck { command, timeout_ms, deadline_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_looked_up_in_the_image() {
        let mut files = Tree::default();
        files.add("etc/passwd", 0o644, b"app:x:1000:100::/srv:/bin/sh\n".to_vec());
        files.add("etc/group", 0o644, b"users:x:100:\nlogs:x:7:other,app\n".to_vec());
        let found = |named| user(&files, named).map(|(user, home)| (user.uid, user.gid, user.groups, home));
        assert_eq!([found("app"), found("1000")], [(); 2].map(|()| Ok((1000, 100, vec![7], "/srv".to_owned()))));
        assert_eq!(found("5:logs"), Ok((5, 7, vec![], "/".to_owned())));
        assert!(["nobody", "app:staff", "4294967295"].into_iter().all(|named| found(named).is_err()));
    }
}
