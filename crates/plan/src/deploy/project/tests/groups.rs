//! Groups, from Compose files to the records of services and volumes.

use flocker_manifest::loader::{self, Loaded, Options};
use flocker_model::{BundleId, Failover, InitialContent};

use super::*;

pub(super) fn load(project: &str, text: &str) -> ProjectRequest {
    load_files(project, &[("compose.yaml", text)])
}

pub(super) fn load_files(project: &str, files: &[(&str, &str)]) -> ProjectRequest {
    let directory = tempfile::tempdir().expect("a directory");
    for (name, text) in files {
        let path = directory.path().join(name);
        flocker_base::durable::write_plain(&path, text.as_bytes(), 0o600).expect("writes");
    }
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

/// A file with the volumes `a`, `b` and `c`, and these services with these mounts.
fn file(services: &[(&str, &str)]) -> String {
    let used = |key: &&str| services.iter().any(|(_, mounts)| mounts.contains(&format!("'{key}:")));
    let volumes: Vec<&str> = ["a", "b", "c"].into_iter().filter(used).collect();
    let services =
        services.iter().map(|(name, mounts)| format!("{name}: {{image: i, volumes: [{mounts}]}}"));
    format!(
        "services: {{{}}}\nvolumes: {{{}}}",
        services.collect::<Vec<_>>().join(", "),
        volumes.join(", ")
    )
}

impl World {
    fn up(&mut self, services: &[(&str, &str)]) -> Result<(Resolved, Plan), ApiError> {
        self.deploy(&load("shop", &file(services)))
    }

    /// Each mount of a service as `VOLUME[/MEMBER]:TARGET`.
    fn mounts(&self, service: &str) -> Vec<String> {
        let (spec, volume) = (self.service(service), self.volume_of(service).unwrap_or_default());
        let whole = spec
            .volume
            .iter()
            .filter(|it| !it.path.is_empty())
            .map(|it| format!("{volume}:{}", it.path));
        let parts = spec.options().mounts.iter().filter_map(|mount| {
            let member =
                mount.part()?.member.as_ref().map(|it| format!("/{it}")).unwrap_or_default();
            Some(format!("{volume}{member}:{}", mount.target))
        });
        whole.chain(parts).collect()
    }
}

#[test]
fn what_is_connected_gets_one_volume() {
    let services = [("db", "'c:/c'"), ("web", "'a:/a', 'b:/b'"), ("worker", "'b:/w:ro', /tmp")];
    let mut world = World::default();
    let (resolved, _) = world.up(&services).expect("deploys");
    assert_eq!(world.mounts("db"), ["c:/c"]);
    assert_eq!(world.mounts("web"), ["web-volumes/a:/a", "web-volumes/b:/b"]);
    assert_eq!(world.mounts("worker"), ["web-volumes/worker-tmp:/tmp", "web-volumes/b:/w"]);
    assert!(
        matches!(&resolved.notes[..], [it] if it.ends_with("services web, worker; volumes a, b, worker-tmp"))
    );
    let (_, again) = world.up(&services).expect("deploys");
    assert!(again.services.is_empty() && again.volumes.is_empty());
}

#[test]
fn a_group_grows_and_shrinks_without_leaving_its_data() {
    let mut world = World::default();
    world.up(&[("db", "'b:/b'")]).expect("deploys");
    world.up(&[("db", "'b:/b'"), ("backup", "'b:/x:ro'")]).expect("shares");
    assert_eq!([world.mounts("db"), world.mounts("backup")], [["b:/b"], ["b:/x"]]);

    world.up(&[("db", "'b:/b', 'a:/a'"), ("backup", "'b:/x:ro'")]).expect("grows");
    assert_eq!(world.mounts("db"), ["b/a:/a", "b/b:/b"]);
    world.up(&[("db", "'a:/a'"), ("backup", "'b:/x'")]).expect("stays one group");
    assert_eq!([world.mounts("db"), world.mounts("backup")], [["b/a:/a"], ["b/b:/x"]]);

    world.mesh.existing.services.clear();
    world.up(&[("db", "'a:/a'")]).expect("comes up again");
    assert_eq!(world.mounts("db"), ["b/a:/a"]);
    assert_eq!(world.container("db").options.root_member, Some(name("b")));
    assert_eq!(world.mesh.existing.volumes.len(), 1);

    world.mesh.existing = Existing::default();
    world
        .up(&[("db", "'a:/a'"), ("backup", "'b:/x'")])
        .expect("starts anew after its volume was removed");
    assert_eq!([world.mounts("db"), world.mounts("backup")], [["a:/a"], ["b:/x"]]);
}

#[test]
fn what_release_0_1_deployed_keeps_its_data_when_it_becomes_a_group() {
    let mut old = load("shop", &file(&[("db", "'b:/b'")]));
    db(&mut old).engine = engine("i");
    let (mut world, mut new) =
        (World::with_unowned(&old), load("shop", &file(&[("db", "'a:/a', 'b:/b'")])));
    new.project.explicit_name = false;
    world.deploy(&new).expect("deploys");
    assert_eq!(world.mounts("db"), ["b/a:/a", "b/b:/b"]);
    assert_eq!(world.container("db").options.root_member, Some(name("b")));
}

#[test]
fn what_would_hide_or_mix_data_is_refused() {
    for (before, after, says) in [
        (
            &[("x", "'a:/a'"), ("y", "'b:/b'")][..],
            &[("x", "'a:/a', 'b:/b'"), ("y", "'b:/b'")][..],
            "replicated separately",
        ),
        (&[("x", "'a:/a', 'b:/b'")], &[("renamed", "'a:/a', 'b:/b'")], "belongs to service x"),
        (
            &[("x", "'a:/a'"), ("y", "'a:/a'")],
            &[("x", "'a:/a', 'b:/b'")],
            "service y mounts it directly",
        ),
    ] {
        let mut world = World::default();
        world.up(before).expect("deploys");
        let error = world.up(after).expect_err(says);
        assert!(error.message.contains(says), "{error}");
    }
    let text = "services: {x: {image: i, volumes: ['a:/a', 'b:/b']}}\nvolumes: {a: {x-flocker: {replicas: 2}}, b: {x-flocker: {replicas: 3}}}";
    let error = World::default().deploy(&load("shop", text)).expect_err("refused");
    assert!(error.message.contains("different values for 'replicas'"), "{error}");
}

#[test]
fn an_external_volume_is_found_in_another_projects_group() {
    let mut world = World::default();
    let backup = |mounts: &str| {
        load(
            "tools",
            &format!(
                "services: {{backup: {{image: i, volumes: [{mounts}]}}}}\nvolumes: {{v: {{external: true, name: shop_b}}}}"
            ),
        )
    };
    assert!(
        world.deploy(&backup("'v:/v'")).expect_err("missing").message.contains("does not exist")
    );
    world.up(&[("web", "'a:/a', 'b:/b'")]).expect("deploys");
    let (resolved, plan) = world.deploy(&backup("'v:/v'")).expect("deploys");
    assert_eq!(world.mounts("backup"), ["web-volumes/b:/v"]);
    assert!(
        plan.volumes.is_empty() && resolved.record.volumes.is_empty(),
        "it is not this project's to remove"
    );
    assert!(
        world
            .deploy(&backup("'v:/v', /own"))
            .expect_err("refused")
            .message
            .contains("belongs to project shop")
    );
    assert!(world.up(&[("web", "'a:/a', 'b:/b'")]).expect("deploys").1.services.is_empty());
}

#[test]
fn a_given_name_is_shared_between_projects() {
    let mut world = World::default();
    for project in ["one", "two", "one"] {
        let text = format!(
            "services: {{{project}: {{image: i, volumes: ['v:/v']}}}}\nvolumes: {{v: {{name: media}}}}"
        );
        world.deploy(&load(project, &text)).expect("deploys");
        assert_eq!(world.mounts(project), ["media:/v"]);
    }
}

#[test]
fn changed_local_files_are_never_ignored_in_silence() {
    let mut world = World::default();
    for (content, is_changed) in [(1, false), (1, false), (2, true)] {
        let (mut request, id) = (
            load("shop", &file(&[("app", "'./data:/data'")])),
            BundleId::from_hash(&[content; 32]),
        );
        request.project.storage.local_files().for_each(|it| it.bundle = Some(id.clone()));
        let (resolved, _) = world.deploy(&request).expect("deploys");
        assert_eq!(warns(&resolved, "has changed since"), is_changed);
        assert_eq!(world.mounts("app"), ["local-data/local-data:/data"]);
        let part = world.container("app").options.mounts[0].part().cloned();
        assert_eq!(part.map(|it| it.initial), Some(InitialContent::Bundle(id)));
    }
}

#[test]
fn a_service_that_writes_to_its_node_stays_on_the_node_that_deploys_it() {
    let mut world = World::default();
    world.up(&[("busy", "'a:/a'")]).expect("loads the first node");
    let (resolved, plan) =
        world.up(&[("busy", "'a:/a'"), ("app", "'/srv/app:/data'")]).expect("deploys");
    assert_eq!(
        (plan.volumes[0].birth.master, plan.volumes[0].policy.failover),
        (nodes()[0].store, Failover::Manual)
    );
    assert!(resolved.notes[0].starts_with("app will not move"), "{:?}", resolved.notes);
    for (mounts, failover) in
        [("'a:/a', '/srv:/srv'", Failover::Manual), ("'a:/a'", Failover::Auto)]
    {
        assert_eq!(
            world.up(&[("busy", mounts)]).expect("deploys").1.volumes[0].policy.failover,
            failover
        );
    }
}

#[test]
fn every_volume_of_an_image_is_kept_and_can_be_borrowed() {
    let mut world = World::default();
    world
        .images
        .insert("i".into(), Ok(vec!["/data".into(), "/etc/app".into(), "/srv/below".into()]));
    let text = "services: {a: {image: i, volumes: ['v:/srv']}, b: {image: j, volumes_from: [a]}}\nvolumes: {v: }";
    world.deploy(&load("shop", text)).expect("deploys");
    assert_eq!(
        world.mounts("a"),
        ["a-volumes/a-data:/data", "a-volumes/a-etc-app:/etc/app", "a-volumes/v:/srv"]
    );
    assert_eq!(world.mounts("b"), world.mounts("a"));
}

#[test]
fn a_job_runs_again_when_its_deployment_changes() {
    let text = |version| {
        format!(
            "services: {{job: {{image: j}}, web: {{image: 'w:{version}', depends_on: {{job: {{condition: service_completed_successfully}}}}}}}}"
        )
    };
    let mut world = World::default();
    for (version, runs) in [(1, 0), (1, 0), (2, 1)] {
        world.deploy(&load("shop", &text(version))).expect("deploys");
        assert_eq!(world.service("job").restarts, runs);
    }
}

#[test]
fn a_relative_path_keeps_its_data_when_one_above_it_comes_or_goes() {
    let (alone, both) =
        ([("db", "'./data/db:/db'")], [("db", "'./data/db:/db'"), ("backup", "'./data:/all'")]);
    let mut world = World::default();
    world.up(&alone).expect("deploys");
    assert!(world.up(&both).expect_err("refused").message.contains("./data contains ./data/db"));

    let mut world = World::default();
    world.up(&both).expect("deploys");
    let (_, plan) = world.up(&alone).expect("deploys");
    assert!(plan.services.is_empty() && plan.volumes.is_empty(), "{plan:?}");
}

#[test]
fn a_name_that_is_another_projects_key_means_a_new_volume() {
    let mut world = World::default();
    world.up(&[("db", "'a:/a'")]).expect("deploys");
    let text = "services: {web: {image: i, volumes: ['v:/v']}}\nvolumes: {v: {name: a}}";
    for _ in 0..2 {
        world.deploy(&load("blog", text)).expect("deploys");
        assert_eq!(world.mounts("web"), ["v:/v"]);
    }
}

#[test]
fn a_renamed_key_keeps_its_data_under_composes_name_for_it() {
    for (other, mount) in [("", "a:/a"), (", /b", "db-volumes/a:/a")] {
        let mut world = World::default();
        world.up(&[("db", &format!("'a:/a'{other}"))]).expect("deploys");
        let text = format!(
            "services: {{db: {{image: i, volumes: ['c:/a'{other}]}}}}\nvolumes: {{c: {{name: shop_a}}}}"
        );
        let (resolved, plan) = world.deploy(&load("shop", &text)).expect("deploys");
        assert!(plan.services.is_empty() && resolved.warnings.is_empty(), "{resolved:?}");
        assert_eq!(world.mounts("db")[0], mount);
    }
}

#[test]
fn two_keys_with_one_name_are_one_volume() {
    for volumes in [
        "a: {name: shared}, b: {name: shared}",
        "a: {}, b: {name: shop_a}",
        "a: {name: shop_b}, b: {}",
        "a: {name: a}, b: {name: a}",
        "a: {name: b}, b: {name: b}",
    ] {
        let text = format!(
            "services: {{db: {{image: i, volumes: ['a:/d']}}, web: {{image: i, volumes: ['b:/d']}}}}\n\
             volumes: {{{volumes}}}"
        );
        let mut world = World::default();
        let (resolved, _) = world.deploy(&load("shop", &text)).expect("deploys");
        assert_eq!(resolved.record.volumes.len(), 1, "{volumes}");
        assert_eq!(world.mounts("db"), world.mounts("web"), "{volumes}");
        let (resolved, plan) = world.deploy(&load("shop", &text)).expect("deploys again");
        assert!(plan.services.is_empty() && resolved.warnings.is_empty(), "{resolved:?}");
    }
}

#[test]
fn an_images_volume_takes_over_what_the_file_no_longer_mounts() {
    let mut world = World::default();
    world.images.insert("i".into(), Ok(vec!["/a".into()]));
    world.up(&[("db", "'a:/a'")]).expect("deploys");
    assert!(world.up(&[("db", "")]).expect("deploys").1.services.is_empty());
}

#[test]
fn a_renamed_directory_needs_a_decision() {
    for (adopt, mount) in [(true, "local-old/local-old:/d"), (false, "local-new/local-new:/d")] {
        let mut world = World::default();
        world.up(&[("db", "'./old:/d'")]).expect("deploys");
        let request = load("shop", &file(&[("db", "'./new:/d'")]));
        assert!(
            world.deploy(&request).expect_err("refused").hint.contains("--adopt keeps that data")
        );
        let (resolved, _) = world
            .deploy(&ProjectRequest { adopt: Some(adopt), ..request.clone() })
            .expect("deploys");
        assert_eq!(warns(&resolved, "left behind in volume ./old"), !adopt);
        world.deploy(&request).expect("deploys without the flag from now on");
        assert_eq!(world.mounts("db"), [mount]);
    }
}

#[test]
fn a_host_path_that_becomes_a_volume_is_named() {
    let mut world = World::default();
    world.up(&[("db", "'/srv/db:/d'")]).expect("deploys");
    let (resolved, _) = world.up(&[("db", "'a:/d'")]).expect("deploys");
    assert!(
        warns(&resolved, "left behind in host path /srv/db; /d gets volume a, new and empty"),
        "{resolved:?}"
    );
}

#[test]
fn only_a_server_with_several_instances_keeps_the_policy_that_release_0_5_stored() {
    use flocker_model::RestartPolicy::{Always, Unset};

    let file = |keys: &str| {
        let services = format!("web: {{image: i, {keys}}}, batch: {{image: i, {keys}}}");
        load("shop", &format!("services: {{{services}}}"))
    };
    let mut world = World::default();
    world.deploy(&file("scale: 2, restart: always")).expect("deploys");
    world.mesh.servers.insert(name("web"));
    world.deploy(&file("scale: 2")).expect("deploys");
    assert_eq!(["web", "batch"].map(|own| world.service(own).options().restart), [Always, Unset]);
}
