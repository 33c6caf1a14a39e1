//! A service with both `image` and `build`.

use super::*;

const FILE: &str = "
services:
  web:
    image: localhost:5001/app:${TAG:-web}
    build: .
    pull_policy: ${POLICY:-missing}
    command: [sleep, '600']
    stop_grace_period: 0s
    deploy: {update_config: {monitor: 1s}}
";

#[test]
fn an_image_is_built_only_if_it_cannot_be_pulled_or_on_request() {
    fleet::run(&HOSTS, &["busybox"], pull_or_build).expect("it holds");
}

async fn pull_or_build(fleet: &mut Fleet) -> Result<()> {
    let project = Project::copy_of(fleet, &fixture("pulls")).await?;
    start_registry(fleet, &project).await?;
    publish(fleet, &["web"])?;
    project.write("compose.yaml", FILE)?;
    project.deploy().await.context("without sources")?;
    project.expect("web", "cat /tag", "web\n").await?;

    project.write("Dockerfile", "FROM localhost:5001/app:web\nCOPY tag /tag")?;
    project.write("tag", "built")?;
    project.flocker(&["deploy", "--build", "--wait"]).await?;
    project.deploy().await.context("the present image stays")?;
    project.expect("web", "cat /tag", "built").await?;
    project.deploy_with(&[("POLICY", "always")]).await?;
    project.expect("web", "cat /tag", "web\n").await?;
    project.deploy_with(&[("TAG", "unpublished")]).await?;
    project.expect("web", "cat /tag", "built").await
}
