//! Projects that were deployed while the spelling of a path decided what it became.

use std::fs;
use std::path::Path;

use flocker_base::durable::write_plain;
use flocker_manifest::loader::{self, Loaded, Options};

use super::*;

/// Loads a service with these mounts from a project in this directory.
fn load(directory: &Path, mounts: &str) -> ProjectRequest {
    fs::create_dir_all(directory).unwrap();
    let text = format!("name: shop\nservices: {{app: {{image: i, volumes: [{mounts}]}}}}");
    write_plain(&directory.join("compose.yaml"), text.as_bytes(), 0o600).unwrap();
    match loader::load(&Options { directory: directory.into(), ..Options::default() }).unwrap().0 {
        Loaded::Project(project, _) => ProjectRequest::new(*project),
        Loaded::Version1(_) => panic!("not a project"),
    }
}

fn adopting(request: &ProjectRequest) -> ProjectRequest {
    let mut request = request.clone();
    request.adopt = Some(true);
    request
}

#[test]
fn a_host_path_becomes_a_copy_only_on_request_and_not_while_it_is_written() {
    for mode in ["rw", "ro"] {
        // A hidden directory of /tmp would be a system path.
        let root = tempfile::Builder::new().prefix("shop").tempdir().unwrap();
        let directory = root.path().join("shop");
        fs::create_dir_all(directory.join("data/orders")).unwrap();
        let mount = format!("'{}/data:/data:{mode}'", directory.display());
        let mut world = World::default();
        world.deploy(&load(&root.path().join("elsewhere"), &mount)).unwrap();

        let mut request = load(&directory, &mount);
        for files in request.project.storage.local_files() {
            files.bundle = Some(flocker_model::BundleId::from_hash(&[1; 32]));
        }
        let error = world.deploy(&request).unwrap_err();
        assert!(error.hint.contains("--adopt") && error.hint.contains("o: bind"), "{error:?}");
        if mode == "rw" {
            let error = world.deploy(&adopting(&request)).unwrap_err();
            assert!(error.hint.contains("flocker stop app"), "{error:?}");
            world.mesh.existing.services.get_mut(&name("app")).unwrap().stopped = true;
        }
        world.deploy(&adopting(&request)).unwrap();
        assert!(!world.service("app").options().host_config.contains_key("Binds"));
        world.deploy(&request).unwrap();
    }
}

#[test]
fn two_volumes_of_one_directory_become_one_only_on_request() {
    let root = tempfile::tempdir().unwrap();
    let mounts = "'./data:/a', './link:/b'";
    let mut world = World::default();
    world.deploy(&load(root.path(), mounts)).unwrap();
    fs::create_dir(root.path().join("data")).unwrap();
    std::os::unix::fs::symlink("data", root.path().join("link")).unwrap();
    let request = load(root.path(), mounts);
    let error = world.deploy(&request).unwrap_err();
    assert!(error.hint.contains("flocker volume export -p shop ./link"), "{error:?}");
    world.deploy(&adopting(&request)).unwrap();
    world.deploy(&request).unwrap();
}

#[test]
fn the_same_file_from_another_directory_does_not_go_back_to_the_host_path() {
    let root = tempfile::Builder::new().prefix("shop").tempdir().unwrap();
    let directory = root.path().join("shop");
    let mount = format!("'{}/data:/data'", directory.display());
    let mut world = World::default();
    let resolve = |world: &World, history: Option<&History>, request: &ProjectRequest| {
        resolve_after(history, request, &world.mesh, &Images::default(), Scope::Cluster)
    };
    let first = load(&directory, &mount);
    let history = resolve(&world, None, &first).unwrap().history;
    world.deploy(&first).unwrap();
    resolve(&world, Some(&history), &first).unwrap();

    let elsewhere = load(&root.path().join("elsewhere"), &mount);
    let error = resolve(&world, Some(&history), &elsewhere).map(drop).unwrap_err();
    assert!(error.message.contains("that path of its node"), "{error:?}");
    let chosen = resolve(&world, Some(&history), &adopting(&elsewhere)).unwrap();
    assert!(chosen.history.deployed_paths.is_empty());
}
