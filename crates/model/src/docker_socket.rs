//! Which containers get a Docker socket that also lists the containers of the other nodes: the partners
//! of a reverse proxy. `flocker_network::docker_api` serves that socket.

use super::ContainerSpec;

const IMAGES: [&str; 5] = [
    "acme-companion",
    "docker-gen",
    "docker-socket-proxy",
    "letsencrypt-nginx-proxy-companion",
    "socket-proxy",
];

/// The source and the target of a container's mount of Docker's socket, if that is to be extended.
#[must_use]
pub fn extended_socket(spec: &ContainerSpec) -> Option<(&str, &str)> {
    let target = spec.docker_socket().filter(|_| spec.has_cluster_address())?;
    let name = spec.image.rsplit('/').next()?.split([':', '@']).next()?;
    if !IMAGES.contains(&name) || spec.options.behaviour().cluster_socket.is_some() {
        return None;
    }
    spec.options.host_config.get("Binds")?.as_array()?.iter().find_map(|bind| {
        let mut parts = bind.as_str()?.split(':');
        Some((parts.next()?, parts.next().filter(|own| *own == target)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_partner_without_the_key_gets_the_extended_socket() {
        for (image, key, expected) in [
            ("tecnativa/docker-socket-proxy:0.3", None, true),
            ("nginxproxy/acme-companion", None, true),
            ("nginxproxy/acme-companion", Some(false), false),
            ("wollomatic/socket-proxy", Some(true), false),
            ("traefik", None, false),
        ] {
            let mut spec = ContainerSpec { image: image.to_owned(), ..ContainerSpec::default() };
            spec.options.change_behaviour(|behaviour| behaviour.cluster_socket = key);
            let binds = ["/srv:/srv:ro", "/run/docker.sock:/socket:ro"];
            spec.options.host_config.insert("Binds".to_owned(), binds.into());
            assert_eq!(extended_socket(&spec), expected.then_some(("/run/docker.sock", "/socket")));
        }
    }
}
