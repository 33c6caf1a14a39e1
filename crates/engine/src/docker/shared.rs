//! Storage that all nodes share: paths that every node has mounted, and NFS and CIFS volumes. A container is
//! never created while one of them is missing, and no error quotes a volume's mount options.

use std::collections::HashMap;

use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::models::{
    HostConfig, Mount, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig,
    VolumeCreateRequest,
};
use bollard::query_parameters::{ListVolumesOptions, RemoveVolumeOptions};
use flocker_model::shared;

use super::shim::Order;
use super::words;

mod probe;
mod released;

pub use flocker_model::shared::RemoteVolume;
pub use probe::run_probe;
pub use released::{Probe, Shared};

/// What the names of shares' Docker volumes begin with.
const VOLUME_PREFIX: &str = "flocker-shared-";

/// Fails unless this node has all of a container's shared storage.
pub(super) async fn check(order: &Order) -> Result<shared::Shared, String> {
    let shared = shared::Shared::of(&order.container.spec.options)
        .ok_or("the record of its shared storage is damaged: deploy it again")?;
    for probe in shared.probes() {
        run_probe(&probe).await?;
    }
    Ok(shared)
}

/// Checks a container's shared storage, and gives it Docker volumes for its shares.
pub(super) async fn prepare(
    client: &Client,
    order: &Order,
    host: &mut HostConfig,
) -> Result<(), String> {
    let shared = check(order).await?;
    for (target, volume) in &shared.volumes {
        let key = &volume.key;
        let flags = match &volume.secret {
            None => volume.options.clone(),
            Some(secret) => {
                let file = order.secrets.iter().find(|(_, target)| target == secret);
                file.and_then(|(path, _)| std::fs::read_to_string(path).ok())
                    .ok_or_else(|| format!("cannot read the mount options of volume {key}"))?
            }
        };
        let name = docker_name(volume, &flags);
        let request = VolumeCreateRequest {
            name: Some(name.clone()),
            driver: Some("local".to_owned()),
            driver_opts: Some(driver_options(volume, &flags)),
            ..VolumeCreateRequest::default()
        };
        let created = client.create_volume(request).await;
        let created = created.map_err(|error| {
            crate::withheld::log_to_stderr(&format!("Docker refuses volume {key}"), words(&error))
        })?;
        // Docker returns an existing volume whatever its options are.
        if created.options.get("device") != Some(&volume.device) {
            return Err(format!("the Docker volume {name} does not lead to the share of {key}"));
        }
        attach(volume, host, name, target);
    }
    Ok(())
}

/// Removes the Docker volumes of CIFS shares, whose options have a password. Their files are on the server, and stay.
pub(super) async fn remove_passwords(client: &Client) -> Result<(), Error> {
    let listed = client.list_volumes(None::<ListVolumesOptions>).await?.volumes;
    for volume in listed.into_iter().flatten() {
        let kind = volume.options.get("type").map(String::as_str);
        if volume.name.starts_with(VOLUME_PREFIX) && matches!(kind, Some("cifs" | "smb3")) {
            client.remove_volume(&volume.name, None::<RemoveVolumeOptions>).await?;
        }
    }
    Ok(())
}

/// Docker cannot change a volume's options, so other options get another volume.
fn docker_name(volume: &RemoteVolume, flags: &str) -> String {
    let hash = blake3::hash(format!("{}\0{}\0{flags}", volume.kind, volume.device).as_bytes());
    format!("{VOLUME_PREFIX}{}", &hash.to_hex()[..16])
}

fn driver_options(volume: &RemoteVolume, flags: &str) -> HashMap<String, String> {
    let all = [("type", volume.kind.as_str()), ("device", volume.device.as_str()), ("o", flags)];
    let given = all.into_iter().filter(|(_, value)| !value.is_empty());
    given.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Replaces the volume's placeholder in `Binds`, and keeps its secret out of the container.
fn attach(volume: &RemoteVolume, host: &mut HostConfig, name: String, target: &str) {
    host.binds.get_or_insert_default().retain(|bind| bind.split(':').nth(1) != Some(target));
    let mounts = host.mounts.get_or_insert_default();
    mounts.retain(|mount| mount.target != volume.secret);
    // If the volume is removed meanwhile, Docker must not create a local directory in its place.
    let driver = MountVolumeOptionsDriverConfig {
        name: Some("local".to_owned()),
        options: Some(driver_options(volume, &volume.options)),
    };
    mounts.push(Mount {
        typ: Some(MountType::VOLUME),
        source: Some(name),
        target: Some(target.to_owned()),
        read_only: Some(volume.read_only),
        volume_options: Some(MountVolumeOptions {
            no_copy: Some(volume.nocopy),
            driver_config: Some(driver),
            ..MountVolumeOptions::default()
        }),
        ..Mount::default()
    });
}

#[cfg(test)]
mod tests {
    use bollard::errors::Error;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_container_gets_the_volume_and_not_its_password() {
        let volume =
            json!({"kind": "cifs", "device": "//nas/a", "secret": "/s", "read_only": true});
        let volume: RemoteVolume = serde_json::from_value(volume).unwrap();
        assert_ne!(docker_name(&volume, "pass=old"), docker_name(&volume, "pass=new"));
        let host =
            json!({"Binds": ["cifs volume v:/v:ro", "/v:/w:ro"], "Mounts": [{"Target": "/s"}]});
        let mut host: HostConfig = serde_json::from_value(host).unwrap();
        attach(&volume, &mut host, "name".to_owned(), "/v");
        let driver = json!({"Name": "local", "Options": {"type": "cifs", "device": "//nas/a"}});
        let mount = json!({
            "Type": "volume", "Source": "name", "Target": "/v", "ReadOnly": true,
            "VolumeOptions": {"NoCopy": false, "DriverConfig": driver},
        });
        assert_eq!(json!(host), json!({"Binds": ["/v:/w:ro"], "Mounts": [mount]}));
    }

    #[test]
    fn a_failed_mount_is_reported_without_its_options() {
        let message = "mount //nas/a:/d, data: user=ann,pass=a: b: permission denied".to_owned();
        let error = Error::DockerResponseServerError { status_code: 500, message };
        assert_eq!(words(&error), "mount //nas/a:/d: permission denied");
    }
}
