//! Projects are resolved and planned against a mesh that keeps what each deployment wrote.

use flocker_base::WallTime;
use flocker_manifest::project::Project;
use flocker_manifest::{RouteDraft, SecretDraft, SecretValue};
use flocker_model::{ContainerSpec, Endpoints, EngineKind, RouteKey, SecretUse};

use super::*;
use crate::deploy::placing::Placer;
use crate::deploy::tests::{deployment, name, nodes};
use crate::deploy::{Plan, plan_with};
use crate::networks::Networks;

mod cloning;
mod ensembles;
mod groups;
mod guesses;
mod network;
mod output;
mod respelt;
mod shared;

#[derive(Default)]
struct World {
    mesh: Mesh,
    images: ImageVolumes,
    ids: u8,
}

impl World {
    fn write(&mut self, deployment: &Deployment) -> Result<Plan, ApiError> {
        let (existing, now) = (&mut self.mesh.existing, WallTime::from_millis(5));
        let plan = plan_with(deployment, existing, Placer::plain(&nodes()), now, || {
            self.ids += 1;
            [self.ids; 10]
        })?;
        existing.volumes.extend(plan.volumes.iter().map(|it| (it.name.clone(), it.clone())));
        existing.services.extend(plan.services.iter().map(|it| (it.name.clone(), it.clone())));
        existing.routes.extend(plan.routes.iter().map(|it| (it.key.clone(), it.clone())));
        self.mesh.secrets.extend(deployment.secrets.iter().map(|it| it.name.clone()));
        Ok(plan)
    }

    /// As release 0.1 deploys.
    fn with_unowned(request: &ProjectRequest) -> Self {
        let mut world = Self::default();
        world.write(&request.project.deployment).expect("deploys");
        world
    }

    fn deploy(&mut self, request: &ProjectRequest) -> Result<(Resolved, Plan), ApiError> {
        let resolved = resolve(request, &self.mesh, &self.images)?;
        let plan = self.write(&resolved.deployment)?;
        self.mesh.projects.retain(|it| it.name != resolved.record.name);
        self.mesh.projects.push(resolved.record.clone());
        Ok((resolved, plan))
    }

    fn service(&self, service: &str) -> &ServiceSpec {
        &self.mesh.existing.services[&name(service)]
    }

    fn container(&self, service: &str) -> &ContainerSpec {
        self.service(service).engine.container().expect("a container")
    }

    fn networks(&self) -> Networks<'_> {
        Networks::new(self.mesh.projects.iter(), self.mesh.existing.services.values())
    }

    fn directory(&self) -> flocker_network::Directory {
        let services = flocker_records::directory::services(
            self.mesh.projects.iter(),
            self.mesh.existing.services.values(),
        );
        flocker_network::Directory::default().next(Default::default(), services, Vec::new())
    }

    /// The service that a host name stands for in a service's container.
    fn lookup(&self, service: &str, name: &str) -> Option<flocker_base::ServiceId> {
        let directory = self.directory();
        let found =
            directory.resolve(directory.range.service_address(self.service(service).id), name);
        Some(directory.owner(*found.first()?)?.0)
    }

    fn volume_of(&self, service: &str) -> Option<&str> {
        let id = self.service(service).volume_id();
        self.mesh.existing.volumes.values().find(|it| Some(it.id) == id).map(|it| it.name.as_str())
    }
}

fn engine(image: &str) -> EngineKind {
    let container =
        ContainerSpec { image: image.into(), port: Some(1), ..ContainerSpec::default() };
    EngineKind::Container(Box::new(container))
}

/// The service `db` with the volume `data` and the secret `password`.
fn request(project: &str) -> ProjectRequest {
    let mut deployment = deployment();
    let secret = SecretName::new("password").expect("a name");
    let source = SecretSource::Value(SecretValue::new(project.into()));
    deployment.routes.clear();
    deployment.secrets.push(SecretDraft { name: secret.clone(), source });
    let db = &mut deployment.services[0];
    (db.name, db.engine) = (name("db"), engine("redis:7"));
    db.secrets.push(SecretUse { secret, target: "/p".into(), uid: None, gid: None, mode: 0o444 });
    let project = Project {
        name: name(project),
        explicit_name: false,
        deployment,
        storage: Default::default(),
        endpoints: BTreeMap::new(),
        disabled_services: Vec::new(),
        updates: BTreeMap::new(),
        placement: BTreeMap::new(),
    };
    ProjectRequest::new(project)
}

fn db(request: &mut ProjectRequest) -> &mut ServiceDraft {
    &mut request.project.deployment.services[0]
}

/// Adds the service `web`, which reaches `db`.
fn with_web(mut request: ProjectRequest) -> ProjectRequest {
    let web = ServiceDraft { name: name("web"), volume: None, ..db(&mut request).clone() };
    request.project.deployment.services.push(web);
    let network = format!("{}_default", request.project.name);
    for service in ["db", "web"] {
        endpoints_of(&mut request, service).networks.insert(network.clone(), BTreeSet::new());
    }
    request
}

fn endpoints_of<'a>(request: &'a mut ProjectRequest, service: &str) -> &'a mut Endpoints {
    let new = || Endpoints { name: service.to_owned(), ..Endpoints::default() };
    request.project.endpoints.entry(name(service)).or_insert_with(new)
}

fn without_volume(project: &str) -> ProjectRequest {
    let mut request = request(project);
    request.project.deployment.volumes.clear();
    (db(&mut request).volume, db(&mut request).volume_path) = (None, String::new());
    request
}

fn warns(resolved: &Resolved, text: &str) -> bool {
    resolved.warnings.iter().any(|it| it.contains(text))
}

#[test]
fn a_second_project_shares_nothing_with_the_first() {
    let mut world = World::default();
    let (first, _) = world.deploy(&with_web(request("orchard"))).expect("deploys");
    assert_eq!((world.volume_of("db"), first.warnings), (Some("data"), Vec::new()));
    let before = world.service("db").clone();
    let mut second = with_web(request("harbour"));
    second.project.deployment.services[1].links.insert("store".into(), name("db"));
    let (resolved, _) = world.deploy(&second).expect("deploys");
    assert!(warns(&resolved, "-p orchard"));
    assert_eq!(*world.service("db"), before);
    assert_eq!(world.volume_of("harbour-db"), Some("harbour-data"));
    let own = world.service("harbour-db");
    assert_eq!(own.secrets[0].secret.as_str(), "harbour-password");
    assert_eq!(world.lookup("harbour-web", "db"), Some(own.id));
    assert_eq!(world.container("harbour-web").links["store"].service, own.id);
    assert_eq!(world.lookup("web", "db"), Some(before.id));
    let (again, plan) = world.deploy(&second).expect("deploys");
    assert!(plan.services.is_empty() && plan.volumes.is_empty() && again.warnings.is_empty());
}

#[test]
fn volumes_stay_with_a_project_that_is_down() {
    for instances in [None, Some(2)] {
        let [mut first, mut second] = ["orchard", "harbour"].map(request);
        (db(&mut first).instances, db(&mut second).instances) = (instances, instances);
        let mut world = World::default();
        world.deploy(&first).expect("deploys");
        world.mesh.existing.services.clear();
        world.mesh.projects[0].services.clear();
        let (_, plan) = world.deploy(&second).expect("deploys");
        assert!(plan.volumes[0].name.as_str().starts_with("harbour-data"));
        let (_, plan) = world.deploy(&first).expect("deploys");
        assert!(plan.volumes.is_empty() && !plan.services.is_empty());
    }
}

#[test]
fn members_of_a_set_are_owned_and_reached_by_number() {
    let mut first = with_web(request("orchard"));
    db(&mut first).instances = Some(2);
    let mut world = World::default();
    world.deploy(&first).expect("deploys");
    assert_eq!(world.lookup("web", "db-2"), Some(world.service("db-2").id));
    let mut second = request("harbour");
    (db(&mut second).name, db(&mut second).volume) = (name("db-1"), Some(name("data-1")));
    second.project.deployment.volumes[0].name = name("data-1");
    world.deploy(&second).expect("deploys");
    assert_eq!(world.volume_of("harbour-db-1"), Some("harbour-data-1"));
}

#[test]
fn a_route_of_another_project_is_refused() {
    let [first, second] = ["orchard", "harbour"].map(|project| {
        let mut request = request(project);
        let (key, service) = (RouteKey::TcpPort(80), name("db"));
        let route = RouteDraft { key, service, certificate: None, told: None };
        request.project.deployment.routes.push(route);
        request
    });
    let mut world = World::default();
    world.deploy(&first).expect("deploys");
    let error = world.deploy(&second).expect_err("refused");
    assert!(error.message.contains("service db of project orchard"), "{error}");
}

#[test]
fn what_release_0_1_deployed_is_adopted_unchanged() {
    let mut same = request("shop");
    same.project.explicit_name = true;
    let (resolved, plan) = World::with_unowned(&same).deploy(&same).expect("deploys");
    assert!(plan.services.is_empty() && plan.volumes.is_empty() && resolved.warnings.is_empty());
}

#[test]
fn a_doubtful_adoption_needs_a_decision() {
    for (image, explicit, adopt, volume) in [
        ("redis:8", false, None, Some("data")),
        ("redis:8", true, None, None),
        ("postgres", false, None, None),
        ("postgres", true, Some(true), Some("data")),
        ("redis:7", false, Some(false), Some("shop-data")),
    ] {
        let mut new = request("shop");
        let mut world = World::with_unowned(&new);
        db(&mut new).engine = engine(image);
        (new.project.explicit_name, new.adopt) = (explicit, adopt);
        match world.deploy(&new) {
            Ok((it, _)) => assert_eq!(Some(it.deployment.volumes[0].name.as_str()), volume),
            Err(error) => assert!(volume.is_none() && error.hint.contains("--no-adopt"), "{error}"),
        }
    }
}

#[test]
fn another_applications_volume_and_secret_are_left_alone() {
    let mut world = World::with_unowned(&request("old"));
    let mut new = request("shop");
    db(&mut new).name = name("store");
    let error = world.deploy(&new).expect_err("refused");
    assert!(error.hint.contains("service rm db") && error.hint.contains("--no-adopt"), "{error:?}");
    let mut new = without_volume("shop");
    db(&mut new).name = name("store");
    world.deploy(&new).expect("deploys");
    assert_eq!(world.service("store").secrets[0].secret.as_str(), "shop-password");
}

#[test]
fn long_names_are_shortened_and_stay_distinct() {
    let mut world = World::default();
    for last in ["a", "b", "c"] {
        world.deploy(&request(&format!("{}{last}", "x".repeat(62)))).expect("deploys");
    }
    assert_eq!((world.mesh.existing.services.len(), world.mesh.existing.volumes.len()), (3, 3));
}

#[test]
fn an_old_node_gets_no_options() {
    let mut world = World::default();
    world.mesh.old_node = Some(name("eu-1"));
    let (mut resolved, _) = world.deploy(&with_web(request("shop"))).expect("deploys");
    assert!(world.lookup("web", "db").is_none() && warns(&resolved, "node eu-1"));
    let old = world.mesh.old_node.as_ref();
    assert_eq!(check_version(&resolved.deployment, old), Ok(()));
    let mut container = world.container("db").clone();
    container.options.host_config.insert("ShmSize".into(), 1.into());
    resolved.deployment.services[0].engine = EngineKind::Container(Box::new(container));
    assert_eq!(check_version(&resolved.deployment, None), Ok(()));
    let error = check_version(&resolved.deployment, old).expect_err("refused");
    assert!(error.message.contains("node eu-1"), "{error}");
}

#[test]
fn an_images_only_volume_is_kept() {
    let (mut world, request) = (World::default(), without_volume("shop"));
    world.images.insert("redis:7".into(), Ok(vec!["/data/".into()]));
    let (resolved, _) = world.deploy(&request).expect("deploys");
    assert_eq!((world.volume_of("db"), resolved.warnings), (Some("db-data"), Vec::new()));
    world.images.insert("redis:7".into(), Err("no Docker".into()));
    assert!(world.deploy(&request).expect("deploys").1.services.is_empty());
    world.mesh.existing.services.clear();
    assert!(world.deploy(&request).expect("deploys").1.volumes.is_empty());
    assert_eq!(world.volume_of("db"), Some("db-data"), "the record knows where to mount it");
}

#[test]
fn an_image_volume_that_is_not_kept_is_a_warning() {
    let mut scaled = without_volume("shop");
    db(&mut scaled).instances = Some(2);
    for (mut world, request, paths) in [
        (World::default(), scaled, vec!["/b"]),
        (World::with_unowned(&request("shop")), request("shop"), vec!["/data/below", "/b"]),
        (World::with_unowned(&without_volume("shop")), without_volume("shop"), vec!["/b"]),
    ] {
        world.images.insert("redis:7".into(), Ok(paths.into_iter().map(Into::into).collect()));
        let (resolved, _) = world.deploy(&request).expect("deploys");
        assert!(warns(&resolved, "data at /b") && !warns(&resolved, "/data/below"));
        assert_ne!(world.volume_of("db"), Some("db-data"));
    }
}

#[test]
fn orphans_are_removed_only_on_request() {
    let (mut world, mut smaller) = (World::default(), request("shop"));
    world.deploy(&with_web(request("shop"))).expect("deploys");
    let (resolved, _) = world.deploy(&smaller).expect("deploys");
    assert!(resolved.orphans.is_empty() && warns(&resolved, "(web)"));
    smaller.remove_orphans = true;
    assert_eq!(world.deploy(&smaller).expect("deploys").0.orphans[0].name, name("web"));
    smaller.project.disabled_services.push(name("web"));
    assert!(world.deploy(&smaller).expect("deploys").0.orphans.is_empty());
}

#[test]
fn a_repository_has_no_tag_digest_or_default_registry() {
    let images = ["docker.io/library/redis:7", "redis@sha256:00", "host:5000/redis"];
    assert_eq!(images.map(repository), ["redis", "redis", "host:5000/redis"]);
}
