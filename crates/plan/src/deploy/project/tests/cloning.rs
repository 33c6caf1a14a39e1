//! A clone of a project shares no data and no traffic with its source.

use flocker_documents::CloneSource;

use super::groups::load;
use super::*;
use crate::deploy::project::cloning::{Cloning, prepare};

const SHOP: &str = "
services:
  db: {image: db, volumes: ['data:/data', 'log:/log'], ports: ['5432:5432'], networks: [outer]}
  web: {image: web, expose: [80], volumes: ['files:/files'], x-flocker: {routes: ['http://shop.test']}}
volumes: {data: , log: , files: {name: uploads}}
networks: {outer: {external: true}}
";

fn cloned(project: &str, from: &str, file: &str) -> ProjectRequest {
    let clone_from = Some(CloneSource::new(name(from), None));
    ProjectRequest { clone_from, ..load(project, file) }
}

fn deploy(world: &mut World, mut request: ProjectRequest) -> Result<Cloning, ApiError> {
    let cloning = prepare(&mut request, &mut world.mesh)?;
    world.deploy(&request).map(|_| cloning)
}

fn shop() -> World {
    let mut world = World::default();
    deploy(&mut world, load("shop", SHOP)).expect("deploys");
    world
}

fn volume_of(world: &World, service: &str) -> String {
    let id = world.service(service).volume_id();
    let mut volumes = world.mesh.existing.volumes.values();
    volumes.find(|it| Some(it.id) == id).expect("a volume").name.to_string()
}

#[test]
fn a_clone_has_its_own_volumes_and_networks_and_stays_apart_without_the_flag() {
    let mut world = shop();
    let before = world.mesh.existing.clone();
    let cloning = deploy(&mut world, cloned("test", "shop", SHOP)).expect("clones");
    let pairs: Vec<_> = cloning.volumes.iter().map(|(to, from)| format!("{from}>{to}")).collect();
    assert_eq!(pairs, ["db-volumes>test-db-volumes", "uploads>test-uploads"]);
    for request in [cloned("test", "shop", SHOP), load("test", SHOP)] {
        assert!(deploy(&mut world, request).expect("deploys again").volumes.is_empty());
        assert_eq!(volume_of(&world, "test-db"), "test-db-volumes");
        assert_eq!(volume_of(&world, "test-web"), "test-uploads");
        assert_eq!(world.mesh.existing.volumes.len(), 4);
        assert_eq!(world.mesh.existing.routes, before.routes);
        assert_eq!(world.service("db"), &before.services[&name("db")]);
        let db = &world.mesh.projects.last().expect("the clone").endpoints[&name("db")];
        assert!(db.ports.is_empty() && db.networks.keys().eq(["test_outer"]), "{db:?}");
    }
}

#[test]
fn a_clone_takes_ports_and_routes_that_differ() {
    let mut world = shop();
    let file = SHOP.replace("5432:", "6432:").replace("shop.test", "staging.test");
    deploy(&mut world, cloned("test", "shop", &file)).expect("clones");
    assert_eq!(world.mesh.existing.routes.len(), 2);
    let db = &world.mesh.projects.last().expect("the clone").endpoints[&name("db")];
    assert_eq!(db.ports[0].published, 6432);
}

#[test]
fn each_member_of_a_set_gets_its_own_clone() {
    let file = "services: {db: {image: db, volumes: ['data:/d'], scale: 2}}\nvolumes: {data: }";
    let mut world = World::default();
    let resolved = resolve(&load("shop", file), &world.mesh, &world.images).expect("resolves");
    let plain = load("any", "services: {db: {image: db, volumes: ['v:/d']}}\nvolumes: {v: }");
    let template = world.write(&plain.project.deployment).expect("plans").volumes.remove(0);
    world.mesh.existing = Existing::default();
    for member in ["data-1", "data-2"] {
        world.mesh.existing.volumes.insert(name(member), template.clone());
    }
    world.mesh.projects.push(resolved.record);
    let mut request = cloned("test", "shop", file);
    let cloning = prepare(&mut request, &mut world.mesh).expect("clones");
    assert!(cloning.volumes.keys().eq(&[name("test-data-1"), name("test-data-2")]));
    let resolved = resolve(&request, &world.mesh, &world.images).expect("resolves");
    assert_eq!(resolved.deployment.services[0].volume, Some(name("test-data")));
}

#[test]
fn what_cannot_be_cloned_is_refused() {
    let pinned = "services: {db: {image: db, volumes: ['/srv/db:/data']}}";
    for (request, cause) in [
        (cloned("shop", "shop", SHOP), "is not a clone of shop"),
        (cloned("other", "shop", SHOP), "is not a clone of shop"),
        (cloned("test", "typo", SHOP), "there is no project typo"),
        (cloned("test", "shop", pinned), "writes to a host path"),
    ] {
        let mut world = shop();
        deploy(&mut world, load("other", "services: {a: {image: a}}")).expect("deploys");
        let error = deploy(&mut world, request).expect_err(cause);
        assert!(error.message.contains(cause), "{error}");
    }
}

#[test]
fn a_clone_reaches_nothing_of_a_third_project() {
    let data = "services: {store: {image: s, expose: [1], networks: [n], ports: ['9000:1']}}\nnetworks: {n: {name: test_backend}}";
    let file = "services: {web: {image: w, links: ['store:database'], external_links: ['store:other'], networks: [n]}}
networks: {n: {external: true, name: test_backend}}";
    let mut world = World::default();
    deploy(&mut world, load("data", data)).expect("deploys");
    deploy(&mut world, load("shop", file)).expect("deploys");
    let store = world.service("store").id;
    assert_eq!(world.container("web").links["database"].service, store);
    let published = file.replace("image: w,", "image: w, ports: ['9000:80'],");
    for request in [cloned("test", "shop", &published), load("test", &published)] {
        let cloning = deploy(&mut world, request).expect("clones");
        assert!(cloning.warnings.iter().any(|warning| warning.contains("does not reach store")));
        assert!(world.container("test-web").links.is_empty());
        assert!(!world.directory().allows(world.service("test-web").id, store));
    }
}

#[test]
fn a_clone_leaves_free_names_to_its_source() {
    let mut world = shop();
    let file = SHOP.replace("services:", "services:\n  later: {image: app}");
    deploy(&mut world, cloned("test", "shop", &file)).expect("clones");
    deploy(&mut world, load("shop", &file)).expect("deploys");
    assert_ne!(world.service("later").id, world.service("test-later").id);
}

#[test]
fn a_clone_adopts_nothing() {
    let mut world = shop();
    let file = format!(
        "{}  extra: {{image: e, volumes: ['loose:/l']}}\nvolumes: {{loose: }}",
        "services:\n"
    );
    world.write(&load("none", &file).project.deployment).expect("deploys outside any project");
    let before = world.service("extra").clone();
    deploy(&mut world, cloned("test", "shop", &file)).expect("clones");
    assert_eq!(
        (world.service("extra"), &*volume_of(&world, "test-extra")),
        (&before, "test-loose")
    );
}
