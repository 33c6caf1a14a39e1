//! Has a Docker that uses SELinux label what Flocker mounts into a container. Docker does so only for `Binds`
//! with the option `z` or `Z`. Flocker uses `z`, the shared label, because containers share volumes, deployed
//! files and the init stub. The host paths that a service mounts itself are never relabelled here.

use std::path::Path;

use bollard::models::{HostConfig, Mount, SystemInfo};

/// Whether the Docker at this socket confines containers with SELinux. False if it does not answer.
pub async fn uses_selinux(socket: &Path) -> bool {
    let Ok(client) = super::connect(socket).await else { return false };
    client.info().await.is_ok_and(|info| is_enabled(&info))
}

pub(super) fn is_enabled(info: &SystemInfo) -> bool {
    let options = info.security_options.iter().flatten();
    options.flat_map(|option| option.split(',')).any(|field| field == "name=selinux")
}

/// Turns Flocker's bind mounts into `Binds` that Docker relabels.
pub(super) fn label_mounts(host: &mut HostConfig) {
    for mount in host.mounts.take().unwrap_or_default() {
        match labelled(&mount) {
            Some(bind) => host.binds.get_or_insert_default().push(bind),
            None => host.mounts.get_or_insert_default().push(mount),
        }
    }
}

/// `Binds` cannot express a path with a colon, and Docker would create a missing source instead of failing.
fn labelled(mount: &Mount) -> Option<String> {
    let (source, target) = (mount.source.as_ref()?, mount.target.as_ref()?);
    let access = if mount.read_only == Some(true) { "ro" } else { "rw" };
    let is_possible = !source.contains(':') && !target.contains(':') && Path::new(source).exists();
    is_possible.then(|| format!("{source}:{target}:{access},z"))
}

#[cfg(test)]
mod tests;
