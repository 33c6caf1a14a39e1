//! A test cluster that takes Compose projects. Its Docker has every image, and the fake engine runs the
//! containers.

use std::path::Path;
use std::sync::Arc;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufStream};
use tokio::net::UnixListener;

use super::{TestCluster, TestNode, clock, eventually, name};
use crate::agent::migration::relocate;
use crate::agent::service;
use crate::api::{ApiError, Operations as _, ProjectReply, ProjectRequest, ServiceState};
use crate::manifest::loader::{self, Loaded, Options};
use crate::supervisor::{BackOff, Supervisor};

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
        let mut cluster = Self::create(regions, true).await.with_controllers();
        let supervisor = Supervisor::new(clock(), BackOff::default()).expect("a supervisor");
        cluster.nodes.iter().for_each(|node| service::spawn(&supervisor, &node.cx));
        for cx in cluster.nodes.iter().map(|node| Arc::clone(&node.cx)) {
            supervisor.spawn("relocation", move |stop| relocate::run(Arc::clone(&cx), stop));
        }
        cluster.tasks.spawn(async move {
            let _kept = supervisor;
            std::future::pending::<()>().await;
        });
        cluster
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
        let mut request = ProjectRequest::new(*project);
        change(&mut request);
        let reply = self.nodes[0].api.deploy_project(request).await;
        self.converge().await;
        reply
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
