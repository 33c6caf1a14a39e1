//! A test cluster that takes Compose projects. Its Docker has every image, and the fake engine runs the
//! containers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flocker_agent::context::lookup;
use flocker_model::UpdatePolicy;
use flocker_records::{images, updates};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufStream};
use tokio::net::UnixListener;

use super::{Profile, TestCluster, TestNode, eventually, name};
use crate::api::{ApiError, Operations as _, ProjectReply, ProjectRequest, ServiceState};
use crate::manifest::loader::{self, Loaded, Options};

/// An HTTP status and a body.
type DockerAnswer = (u16, &'static str);

/// Gives every request the same answer, which serves for the version and for an image.
pub(super) fn fake_docker(socket: &Path) -> impl Future<Output = ()> + use<> {
    serve_docker(UnixListener::bind(socket).expect("listens"), |_| None)
}

async fn serve_docker(listener: UnixListener, answer: impl Fn(&str) -> Option<DockerAnswer>) {
    const USUAL: DockerAnswer = (200, r#"{"ApiVersion":"1.44","Architecture":"any"}"#);
    while let Ok((stream, _)) = listener.accept().await {
        let (mut stream, mut head) = (BufStream::new(stream), String::new());
        while !head.ends_with("\r\n\r\n")
            && stream.read_line(&mut head).await.is_ok_and(|read| read > 0)
        {}
        let (status, body) = answer(&head).unwrap_or(USUAL);
        let reply = format!("HTTP/1.1 {status} -\r\nConnection: close\r\n\r\n{body}");
        drop((stream.write_all(reply.as_bytes()).await, stream.shutdown().await));
    }
}

impl TestCluster {
    /// From now on a node's Docker asks this function first, which gets the head of each request.
    pub(crate) fn override_docker(
        &mut self,
        node: usize,
        answer: impl Fn(&str) -> Option<DockerAnswer> + Send + 'static,
    ) {
        let socket = &self.nodes[node].cx.images.local.0;
        let new = socket.with_extension("new");
        let listener = UnixListener::bind(&new).expect("listens");
        rustix::fs::rename(&new, socket).expect("replaces the socket");
        self.tasks.spawn(serve_docker(listener, answer));
    }

    /// Starts nodes that run containers.
    pub(crate) async fn with_containers(size: u8) -> Self {
        Self::in_regions(&vec!["test"; size.into()]).await
    }

    /// The same with one node for each of these regions.
    pub(crate) async fn in_regions(regions: &[&str]) -> Self {
        Self::simulate(regions, Profile::Containers).await
    }

    pub(super) async fn until_architectures_are_known(&self) {
        eventually("the nodes' architectures are known", async || {
            let view = self.nodes[0].cx.map_view();
            let is_known = |node: &TestNode| images::architecture(&view, node.cx.me).is_some();
            self.nodes.iter().all(is_known).then_some(())
        })
        .await;
    }

    /// Deploys a Compose file as a project through the first node.
    pub(crate) async fn up(&self, file: &str) {
        self.try_up(file).await.expect("deploys");
    }

    /// The same for a file that may be refused.
    pub(crate) async fn try_up(&self, file: &str) -> Result<ProjectReply, ApiError> {
        self.try_up_as("test", file, |_| {}).await
    }

    /// The same for another project, or with options.
    pub(crate) async fn try_up_as(
        &self,
        project: &str,
        file: &str,
        change: impl FnOnce(&mut ProjectRequest),
    ) -> Result<ProjectReply, ApiError> {
        self.try_up_from(project, "/srv/app", file, change).await
    }

    /// Deploys as a client in this directory would.
    pub(crate) async fn try_up_from(
        &self,
        project: &str,
        from: &str,
        file: &str,
        change: impl FnOnce(&mut ProjectRequest),
    ) -> Result<ProjectReply, ApiError> {
        let mut request = Self::load(project, file);
        for policy in request.project.updates.values_mut() {
            if policy.monitor == UpdatePolicy::default().monitor {
                policy.monitor = self.monitor.unwrap_or(policy.monitor);
            }
        }
        change(&mut request);
        let reply = self.nodes[0].api.deploy_project_from(request, Some(from.to_owned())).await;
        self.converge().await;
        reply
    }

    /// The request that deploys a Compose file.
    pub(crate) fn load(project: &str, file: &str) -> ProjectRequest {
        let directory = tempfile::tempdir().expect("a directory");
        flocker_base::durable::write_plain(
            &directory.path().join("compose.yaml"),
            file.as_bytes(),
            0o600,
        )
        .expect("writes");
        let options = Options {
            directory: directory.path().into(),
            project_name: Some(project.into()),
            ..Options::default()
        };
        let Ok((Loaded::Project(project, _), _)) = loader::load(&options) else {
            panic!("{:?}", loader::load(&options))
        };
        ProjectRequest::new(*project)
    }

    /// From now on the images whose tag is `volume` declare a `VOLUME` at `/auto`.
    pub(crate) fn declare_image_volumes(&mut self) {
        const IMAGE: DockerAnswer =
            (200, r#"{"Architecture":"any","Config":{"Volumes":{"/auto":{}}}}"#);
        for node in 0..self.nodes.len() {
            self.override_docker(node, |head| head.contains(":volume/json").then_some(IMAGE));
        }
    }

    /// Waits until every service runs as the map defines it, and no update is pending.
    pub(crate) async fn settle(&self) {
        eventually("the services are up to date", async || {
            self.converge().await;
            let view = self.nodes[0].cx.map_view();
            for service in view.services().map(|listed| &listed.spec) {
                let running = self.instances(service.name.as_str()).await;
                let is_current =
                    |(node, instance): &(&TestNode, crate::engine::Instance)| match service
                        .volume_id()
                    {
                        Some(volume) => {
                            instance.volume == volume
                                && node.cx.is_current(service)
                                && node.cx.serves(volume).is_some()
                                && lookup::master(&self.nodes[0].cx, volume).is_ok()
                        }
                        None => instance.one_of.is_some(),
                    };
                let is_settled = running.len() == usize::from(service.instances)
                    && running.iter().all(is_current);
                (is_settled && updates::pending(&view, service).is_none()).then_some(())?;
            }
            Some(())
        })
        .await;
    }

    /// The directories that a service's container has mounted, by target. As the engine does, it
    /// creates those that are new.
    pub(crate) fn mounts(&self, service: &str) -> BTreeMap<String, PathBuf> {
        let service = self.nodes[0].service(service);
        let Some(volume) = &service.volume else { return BTreeMap::new() };
        let master = self.nodes.iter().find(|node| node.cx.holds(volume.volume).is_some());
        let root =
            master.and_then(|node| node.live(volume.volume)).expect("the volume has a master");
        let whole = (!volume.path.is_empty()).then(|| (volume.path.clone(), root.clone()));
        let parts = service.options().mounts.iter().filter_map(|mount| {
            let part = mount.part()?;
            let member = part.member.as_ref().map_or("", |member| member.as_str());
            Some((mount.target.clone(), root.join(member).join(&part.subpath)))
        });
        let all: BTreeMap<_, _> = whole.into_iter().chain(parts).collect();
        all.values().for_each(|source| std::fs::create_dir_all(source).expect("creates"));
        all
    }

    /// The names of the files that a service sees at this target.
    pub(crate) fn files(&self, service: &str, target: &str) -> Vec<String> {
        let entries = std::fs::read_dir(&self.mounts(service)[target]).expect("lists");
        let name = |entry: std::io::Result<std::fs::DirEntry>| {
            entry.expect("an entry").file_name().into_string().expect("text")
        };
        entries.map(name).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Creates a file at this target, as the service would.
    pub(crate) fn touch(&self, service: &str, target: &str, file: &str) {
        std::fs::File::create_new(self.mounts(service)[target].join(file)).expect("creates");
    }

    /// Waits until the first node's status shows a service in this state.
    pub(crate) async fn until_state(&self, service: &str, state: ServiceState) {
        eventually(&format!("{service} is {state:?}"), async || {
            let status = self.nodes[0].api.status().await.ok()?;
            status
                .services
                .iter()
                .any(|it| it.name == name(service) && it.state == state)
                .then_some(())
        })
        .await;
    }

    /// Waits until a service has an instance, and returns it with its node.
    pub(crate) async fn running(&self, service: &str) -> (&TestNode, crate::engine::Instance) {
        eventually(&format!("{service} runs"), async || self.instances(service).await.pop()).await
    }

    /// The instances of a service on all nodes.
    pub(crate) async fn instances(
        &self,
        service: &str,
    ) -> Vec<(&TestNode, crate::engine::Instance)> {
        let (id, mut all) = (self.nodes[0].service(service).id, Vec::new());
        for node in &self.nodes {
            let own = node.cx.engine.instances().await.into_iter();
            all.extend(
                own.filter(|it| it.one_of.map_or(it.service, |it| it.service) == id)
                    .map(|it| (node, it)),
            );
        }
        all
    }
}
