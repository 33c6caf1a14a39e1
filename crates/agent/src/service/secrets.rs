//! Decrypts a service's secrets into the files that its engine mounts. A value must never appear in
//! an error or the log.

use flocker_engine::SecretFile;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_gossip::sealing::SealError;
use flocker_records::held_secrets;

use crate::context::Context;

/// The files that a service reads its secrets from.
pub fn files(
    cx: &Context,
    view: &MapView,
    service: &ServiceSpec,
) -> Result<Vec<SecretFile>, String> {
    if service.secrets.is_empty() {
        return Ok(Vec::new());
    }
    let key = cx.certificate.sealing_key()?;
    let file = |wanted: &flocker_gossip::model::SecretUse| {
        let name = &wanted.secret;
        let sealed = held_secrets::sealed(view, service, name).ok_or_else(|| {
            format!("there is no secret {name}: set it with 'flocker secret set {name}'")
        })?;
        let value = key.open(name, &sealed).map_err(|error| match error {
            SealError::OtherKey => format!("cannot read secret {name}: {error}, see --secrets-key"),
            error => format!("cannot read secret {name}: {error}; set it again"),
        })?;
        let (target, uid, gid, mode) = (wanted.target.clone(), wanted.uid, wanted.gid, wanted.mode);
        Ok(SecretFile { target, value, uid, gid, mode })
    };
    service.secrets.iter().map(file).collect()
}
