//! The registry logins that the cluster keeps as secrets.

use flocker_engine::docker::registry::{self, Login};
use flocker_gossip::model::SecretName;

use crate::context::Context;

/// The secret that holds a registry's login. Different registries never get the same name.
pub fn secret_name(registry: &str) -> Option<SecretName> {
    let name = format!("flocker-registry.{}", registry.replace(':', "_"));
    SecretName::new(name).ok().filter(|_| !registry.contains('_')).or_else(|| {
        let hash = blake3::hash(registry.as_bytes()).to_hex();
        SecretName::new(format!("flocker-registry-{}", &hash[..32])).ok()
    })
}

pub fn for_image(cx: &Context, image: &str) -> Option<Login> {
    let name = secret_name(registry::of(image))?;
    let view = cx.map_view();
    let sealed = &view.secret(&name)?.spec.sealed;
    serde_json::from_slice(&cx.certificate.sealing_key().ok()?.open(&name, sealed).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_registry_has_a_secret_of_its_own() {
        let long = "a".repeat(200);
        let names = ["a:1", "a_1", "[::1]:1", &long].map(|it| secret_name(it).expect("a name"));
        assert_eq!(names[0].as_str(), "flocker-registry.a_1");
        assert_eq!(std::collections::BTreeSet::from(names).len(), 4);
    }
}
