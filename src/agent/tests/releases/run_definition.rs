//! Tests of `flocker_releases::deployment::run_definition` on whole agents.

use flocker_base::Name;
use flocker_gossip::model::ServiceSpec;
use flocker_protocol::run::Define;
use flocker_releases::deployment::projects::Origin;
use flocker_releases::deployment::run_definition::define;

use crate::agent::wiring::testing::TestCluster;
use crate::api::{ApiError, ProjectRequest};
use crate::manifest::loader::{self, Loaded, Options};

async fn define_app(cluster: &TestCluster, keys: &str) -> Result<ServiceSpec, ApiError> {
    let directory = tempfile::tempdir().unwrap();
    let file = format!("name: test\nservices: {{app: {{{keys}}}}}");
    flocker_base::durable::write_plain(
        &directory.path().join("compose.yaml"),
        file.as_bytes(),
        0o600,
    )
    .unwrap();
    let options = Options { directory: directory.path().into(), ..Options::default() };
    let Loaded::Project(project, _) = loader::load(&options).unwrap().0 else {
        panic!("no project")
    };
    let request = Define {
        project: project.name.clone(),
        service: Name::new("app").unwrap(),
        file: Some((ProjectRequest::new(*project), "/srv/app".to_owned())),
        volumes: Vec::new(),
    };
    Ok(Box::pin(define(&cluster.nodes[0].cx, request, Origin::default())).await?.unwrap().spec)
}

#[tokio::test]
async fn a_run_gets_the_files_image_and_a_volume_that_the_next_deployment_keeps() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {app: {image: 'app:1'}}").await;
    cluster.settle().await;
    let before = cluster.nodes[0].service("app");
    let spec = define_app(&cluster, "image: 'app:2', volumes: [/data]").await.unwrap();
    assert_eq!(spec.engine.container().unwrap().image, "app:2");
    assert_eq!(cluster.nodes[0].service("app"), before);

    cluster.up("services: {app: {image: 'app:2', volumes: [/data]}}").await;
    assert_eq!(cluster.nodes[0].service("app").volume_id(), Some(spec.volume_id().unwrap()));
    let refusal =
        define_app(&cluster, "image: 'app:2', volumes: [/data, /more]").await.unwrap_err();
    assert!(refusal.message.contains("restarts app"), "{refusal}");
}
