//! First deployments of the project `my_shop`, which Docker Compose has on a node.

use flocker_base::Name;

use super::*;

mod docker_host;
mod interruptions;
mod mismatches;
mod old_data;

const FILE: &str = "services: {db: {image: db, volumes: ['db_data:/data']}}\nvolumes: {db_data: }";

#[derive(Default)]
struct Docker {
    containers: Vec<Value>,
    volumes: Vec<Value>,
    /// The requests that change something.
    changes: Vec<String>,
    /// The application writes this file when it is stopped.
    last_write: Option<PathBuf>,
    /// This directory vanishes when the application is stopped.
    vanishing: Option<PathBuf>,
    /// Whether something starts each container again as soon as it is stopped.
    is_supervised: bool,
}

impl Docker {
    fn answer(&mut self, node: usize, head: &str) -> Option<Value> {
        let target = head.split([' ', '?']).nth(1)?;
        let path: Vec<&str> =
            target.split('/').skip(1).skip_while(|part| part.starts_with("v1.")).collect();
        Some(match path[..] {
            ["info"] => json!({"ID": node.to_string()}),
            ["networks"] => json!([]),
            ["volumes"] => json!({"Volumes": self.volumes}),
            ["containers", "json"] => json!(self.containers),
            ["containers", _, "json"] => {
                let policy = json!({"Name": "on-failure", "MaximumRetryCount": 3});
                json!({"HostConfig": {"RestartPolicy": policy}, "Config": {"Image": "db"}})
            }
            ["containers", id, "rename"] => {
                let name = head.split_once("name=")?.1.split(' ').next()?;
                self.containers.iter_mut().find(|own| own["Id"] == id)?["Names"] = json!([name]);
                json!({})
            }
            ["images", "sha256:a" | "db:a", "json"] => {
                json!({"Architecture": "any", "Id": "sha256:a"})
            }
            ["images", _, "tag"] => json!({}),
            ["containers", id, action @ ("stop" | "start" | "update")] => {
                self.changes.push(format!("{action} {id}"));
                let container =
                    self.containers.iter_mut().find(|container| container["Id"] == id)?;
                if action != "update" && !self.is_supervised {
                    container["State"] = json!(if action == "stop" { "exited" } else { "running" });
                }
                if action == "stop" {
                    self.last_write.iter().for_each(|path| write(path, "last"));
                    self.vanishing.take().iter().for_each(|path| fs::remove_dir_all(path).unwrap());
                }
                json!({})
            }
            ["images", "db" | "db:0", "json"] => json!({"Architecture": "any", "Id": "sha256:0"}),
            ["images", "nested", "json"] => {
                json!({"Architecture": "any", "Config": {"Volumes": {"/lib/data": {}, "/cache": {}}}})
            }
            _ => return None,
        })
    }
}

struct World {
    cluster: TestCluster,
    dockers: Vec<Arc<Mutex<Docker>>>,
    directory: tempfile::TempDir,
}

impl World {
    async fn new(size: u8) -> Self {
        Self::on(TestCluster::with_containers(size).await)
    }

    fn on(mut cluster: TestCluster) -> Self {
        let dockers: Vec<Arc<Mutex<Docker>>> =
            cluster.nodes.iter().map(|_| Arc::default()).collect();
        for (node, docker) in dockers.iter().cloned().enumerate() {
            cluster.override_docker(node, move |head| {
                Some((200, &*locked(&docker).answer(node, head)?.to_string().leak()))
            });
        }
        Self { cluster, dockers, directory: tempfile::tempdir().unwrap() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Adds a volume whose file `name` has its name. With a key, Compose has created it.
    fn volume(&self, node: usize, name: &str, key: Option<&str>) {
        write(&self.path(name).join("name"), name);
        let labels = |key| json!({"com.docker.compose.project": "my_shop", "com.docker.compose.volume": key});
        locked(&self.dockers[node]).volumes.push(json!({
            "Name": name, "Driver": "local", "Mountpoint": self.path(name), "Scope": "local",
            "Labels": key.map_or_else(|| json!({}), labels), "Options": {},
        }));
    }

    /// Adds the running container `SERVICE-NUMBER`, with mounts of volumes or absolute paths.
    fn container(&self, node: usize, project: &str, id: &str, mounts: &[(&str, &str)]) {
        let mount = |(source, target): &(&str, &str)| match source.starts_with('/') {
            true => json!({"Type": "bind", "Source": source, "Destination": target, "RW": true}),
            false => json!({"Type": "volume", "Name": source, "Destination": target, "RW": true}),
        };
        let (service, number) = id.rsplit_once('-').unwrap();
        locked(&self.dockers[node]).containers.push(json!({
            "Id": id, "Names": [format!("/{project}-{id}")], "Image": "db", "State": "running",
            "Mounts": mounts.iter().map(mount).collect::<Vec<_>>(),
            "Labels": {
                "com.docker.compose.project": project,
                "com.docker.compose.service": service,
                "com.docker.compose.container-number": number,
            },
        }));
    }

    /// Sets the image of the node's first container.
    fn set_image(&self, node: usize, image: &str) {
        locked(&self.dockers[node]).containers[0]["Image"] = json!(image);
    }

    /// Docker Compose runs [`FILE`] on this node.
    fn run_compose(&self, node: usize) {
        self.volume(node, "my_shop_db_data", Some("db_data"));
        self.container(node, "my_shop", "db-1", &[("my_shop_db_data", "/data")]);
        locked(&self.dockers[node]).last_write = Some(self.path("my_shop_db_data/last"));
    }

    fn changes(&self, node: usize) -> Vec<String> {
        locked(&self.dockers[node]).changes.clone()
    }

    fn is_empty(&self) -> bool {
        let view = self.cluster.nodes[0].cx.map_view();
        view.services().count() + view.projects().count() == 0
            && view.volumes().all(|volume| volume.spec.policy.trash.is_some())
    }

    /// Does what `flocker deploy` does with these flags.
    async fn deploy(&self, file: &str, flags: &str) -> Seen<ProjectReply> {
        write(&self.path("My_Shop/compose.yaml"), file);
        let loaded = loader::load_with_self_named(&Options {
            directory: self.path("My_Shop"),
            ..Options::default()
        });
        let Ok((Loaded::Project(project, _), _, self_named)) = loaded else { panic!("{loaded:?}") };
        let value = |flag: &str| flags.split(' ').find_map(|word| word.strip_prefix(flag));
        let options = TakeoverOptions {
            may_stop: value("--take-over") == Some(""),
            is_declined: value("--no-take-over").is_some(),
            from: value("--from=").map(str::to_owned),
            clone_from: None,
            self_named,
            source_paths: Some(value("--source=").map(str::to_owned).into_iter().collect()),
        };
        let (is_plan, interrupt_at) =
            (value("--plan").is_some(), value("--interrupt=").unwrap_or(""));
        let local = project.storage.local_paths.keys().cloned().collect();
        let [first, second] = [(); 2].map(|()| Grant::for_project(&options.in_docker(&project)));
        let inspect = |reply| Request::Inspect {
            project: (*project).clone(),
            is_plan,
            options: options.clone(),
            reply,
        };
        let Seen { outcome, text } = request(&self.cluster, inspect, first, "").await;
        let adopt = value("--adopt").map(|_| true);
        let mut deployment =
            ProjectRequest { plan: is_plan, adopt, ..ProjectRequest::new(*project) };
        match outcome {
            Ok(Inspection { is_found: true, .. }) => {
                let ready_within_ms = value("--timeout=").map_or(60_000, |ms| ms.parse().unwrap());
                let directory = self.path("My_Shop").display().to_string();
                let take_over = |reply| Request::TakeOver {
                    request: deployment,
                    directory,
                    options,
                    local,
                    ready_within_ms,
                    reply,
                };
                let seen: Seen<crate::api::ReleaseReply> =
                    request(&self.cluster, take_over, second, interrupt_at).await;
                let outcome = seen.outcome.map(|done| {
                    assert_eq!(done.release.is_none(), is_plan, "--wait needs the release");
                    done.reply
                });
                Seen { text: text + &seen.text, outcome }
            }
            Ok(found) => {
                flocker_protocol::compose::allow_creation(&mut deployment.project, &found.blank);
                Seen { outcome: self.cluster.nodes[0].api.deploy_project(deployment).await, text }
            }
            Err(error) => Seen { outcome: Err(error), text },
        }
    }

    /// A file of the volume that has this key in the Compose file.
    async fn read(&self, key: &str, file: &str) -> Option<String> {
        let record = self.cluster.nodes[0].cx.map_view().project(&name("my-shop"))?.spec.clone();
        let is_member =
            record.volume_details.get(&name(key)).is_some_and(|details| details.is_member);
        let path = if is_member { format!("{key}/{file}") } else { file.to_owned() };
        read(&self.cluster, record.volumes[&name(key)].as_str(), &path).await
    }
}

#[tokio::test]
async fn the_volume_of_a_project_that_is_down_is_copied_once() {
    let world = World::new(2).await;
    world.volume(1, "my_shop_db_data", Some("db_data"));
    world.volume(1, "my_shop_old", Some("old"));
    let Seen { outcome, text } = world.deploy(FILE, "").await;
    outcome.unwrap();
    let line =
        "service db: /data (volume db-data) is filled from Docker volume my_shop_db_data on node-2";
    assert!(text.contains(line) && text.contains("my_shop_old on node-2 is left behind"), "{text}");
    assert_eq!(world.read("db-data", "name").await.as_deref(), Some("my_shop_db_data"));

    write(&world.path("my_shop_db_data/name"), "stale");
    assert!(world.deploy(FILE, "--take-over").await.text.contains("nothing is taken over"));
    let renamed =
        FILE.replace("db_data:/", "db:/").replace("db_data: ", "db: {name: my_shop_db_data}");
    for file in [&renamed, &renamed, FILE] {
        let Seen { outcome, text } = world.deploy(file, "").await;
        assert!(outcome.is_ok() && text.is_empty(), "{outcome:?} {text}");
    }
    let down = DownRequest { project: name("my-shop"), volumes: false, purge: false };
    world.cluster.nodes[0].api.down(down).await.unwrap();
    let Seen { outcome, text } = world.deploy(FILE, "--take-over").await;
    assert!(outcome.is_ok() && text.contains("my_shop_db_data on node-2 is not copied"), "{text}");
    assert_eq!(world.read("db-data", "name").await.as_deref(), Some("my_shop_db_data"));
}

#[tokio::test]
async fn a_running_project_is_taken_over_only_with_the_flag_and_with_its_last_write() {
    let world = World::new(3).await;
    world.run_compose(1);
    let refused = world.deploy(FILE, "").await.outcome.unwrap_err();
    assert!(
        refused.message.contains("my_shop-db-1") && refused.hint.contains("--take-over"),
        "{refused:?}"
    );
    let Seen { outcome, text } = world.deploy(FILE, "--plan").await;
    let plan = outcome.unwrap();
    let ProjectOutcome::Planned(planned) = &plan.outcome else { panic!("{plan:?}") };
    let fields = planned.changes.iter().flat_map(|change| &change.fields);
    let data: Vec<_> = fields.filter(|field| field.field == "data at /data").collect();
    let after = data[0].after.as_deref().unwrap();
    assert!(after.starts_with("volume db-data, filled from Docker volume"), "{data:?}");
    assert!(text.contains("--take-over"));
    assert!(plan.notes.concat().contains("is filled from Docker volume my_shop_db_data on node-2"));
    assert!(world.is_empty() && world.changes(1).is_empty());

    world.deploy(FILE, "--take-over").await.outcome.unwrap();
    assert_eq!(world.changes(1), ["update db-1", "stop db-1"]);
    assert_eq!(world.read("db-data", "last").await.as_deref(), Some("last"));
    let names = world.cluster.nodes[0].api.names().await.unwrap();
    assert_eq!(names.projects[0].directory.as_deref(), world.path("My_Shop").to_str());
    let (master, _) = world.cluster.running("db").await;
    assert_eq!(master.cx.name, name("node-2"), "the data stays on its node");
    let volume = master.volume("db-data").id;
    let replica = world.cluster.nodes.iter().find(|node| {
        node.cx.me != master.cx.me
            && master.cx.placement(volume).unwrap().replicas.contains(&node.cx.me)
    });
    let backend = &replica.unwrap().cx.backend;
    let newest = backend.open(volume, backend.list(volume).unwrap().pop().unwrap().guid).unwrap();
    assert!(
        newest.look(b"last").unwrap().is_some()
            && newest.look(b".flocker-incomplete").unwrap().is_none()
    );
}

#[tokio::test]
async fn a_failure_at_any_step_leaves_compose_running_and_the_takeover_can_be_repeated() {
    let world = World::new(2).await;
    world.run_compose(1);
    let check = |error: ApiError| {
        assert!(error.hint.contains("runs under Docker Compose"), "{error:?}");
        assert_eq!(locked(&world.dockers[1]).containers[0]["State"], "running", "{error:?}");
        assert!(world.is_empty(), "{error:?}");
    };
    world.cluster.nodes[1].engine.set_starting(true);
    for step in ["images", "copy", "replicate", "stop", "final-copy", "start"] {
        let flags = format!("--take-over --interrupt={step}");
        check(world.deploy(FILE, &flags).await.outcome.unwrap_err());
    }
    check(world.deploy(FILE, "--take-over --timeout=300").await.outcome.unwrap_err());
    assert_eq!(
        world.changes(1).last_chunk(),
        Some(&["start db-1".to_owned(), "update db-1".to_owned()])
    );
    locked(&world.dockers[1]).vanishing = Some(world.path("my_shop_db_data"));
    check(world.deploy(FILE, "--take-over").await.outcome.unwrap_err());

    world.cluster.nodes[1].engine.set_starting(false);
    write(&world.path("my_shop_db_data/name"), "written since");
    world.deploy(FILE, "--take-over").await.outcome.unwrap();
    assert_eq!(world.read("db-data", "name").await.as_deref(), Some("written since"));
}

#[tokio::test]
async fn a_takeover_is_refused_if_the_application_would_start_on_other_data() {
    let world = World::new(1).await;
    world.run_compose(0);
    world.deploy(FILE, "--no-take-over").await.outcome.unwrap();
    world.cluster.settle().await;
    world.cluster.touch("db", "/data", "other");
    let error = world.deploy(FILE, "--take-over").await.outcome.unwrap_err();
    assert!(error.hint.contains("has data of its own"), "{error:?}");

    world.cluster.nodes[0].api.remove_service(name("db")).await.unwrap();
    let error = world.deploy(FILE, "--take-over").await.outcome.unwrap_err();
    assert!(error.message.contains("volume db-data already has data"), "{error:?}");
    assert_eq!(world.changes(0), [""; 0]);
}

#[tokio::test]
async fn a_removed_trial_of_another_application_does_not_hinder_a_takeover() {
    let world = World::new(1).await;
    let trial = "services: {db: {image: other, volumes: ['db_data:/data']}, web: {image: web}}\n\
                 volumes: {db_data: }";
    world.deploy(trial, "").await.outcome.unwrap();
    world.cluster.settle().await;
    let down = DownRequest { project: name("my-shop"), volumes: true, purge: false };
    world.cluster.nodes[0].api.down(down).await.unwrap();
    world.run_compose(0);
    world.deploy(FILE, "--take-over").await.outcome.unwrap();
    assert_eq!(world.read("db-data", "last").await.as_deref(), Some("last"));
}

#[tokio::test]
async fn a_docker_volume_is_copied_although_another_projects_key_has_its_name() {
    let other = "services: {pg: {image: db, volumes: ['pgdata:/data']}}\nvolumes: {pgdata: }";
    for definition in ["{name: pgdata}", "{name: pgdata, external: true}"] {
        let world = World::new(1).await;
        world.cluster.try_up_as("other", other, |_| ()).await.unwrap();
        world.volume(0, "pgdata", None);
        let file = FILE.replace("db_data: ", &format!("db_data: {definition}"));
        world.deploy(&file, "").await.outcome.unwrap();
        assert_eq!(world.read("db-data", "name").await.as_deref(), Some("pgdata"), "{definition}");
    }
}

#[tokio::test]
async fn a_shared_path_gets_no_second_writer_beside_compose_on_another_node() {
    let file =
        "x-flocker: {shared-paths: [/nas]}\nservices: {db: {image: db, volumes: ['/nas:/data']}}";
    let world = World::new(2).await;
    world.container(1, "my_shop", "db-1", &[("/nas", "/data")]);
    let error = world.deploy(file, "--no-take-over").await.outcome.unwrap_err();
    assert!(error.hint.contains("second writer") && world.is_empty(), "{error:?}");
}

#[tokio::test]
async fn a_host_path_never_gets_a_second_writer() {
    let file = "services: {db: {image: db, volumes: ['/srv/books:/data']}}";
    let world = World::new(2).await;
    for (node, project, flags, why) in [
        (0, "my_shop", "", "Docker Compose is running"),
        (0, "my_shop", "--no-take-over", "second writer"),
        (0, "renamed", "--take-over", "has no containers or volumes"),
        (0, "renamed", "", "second writer"),
        (1, "my_shop", "--take-over", "keeps data in /srv/books on node-2"),
    ] {
        world.container(node, project, "db-1", &[("/srv/books", "/data")]);
        let error = world.deploy(file, flags).await.outcome.unwrap_err();
        assert!(error.message.contains(why) && world.is_empty(), "{error:?}");
        locked(&world.dockers[node]).containers.clear();
    }
    world.container(0, "my_shop", "db-1", &[("/srv/books", "/data")]);
    world.deploy(file, "--take-over").await.outcome.unwrap();
    assert_eq!(world.changes(0), ["update db-1", "stop db-1"]);
}

#[tokio::test]
async fn every_kind_of_mount_is_filled_from_what_the_container_has_there() {
    let world = World::new(2).await;
    let file = "\
services:
  App_1:
    image: nested
    volumes: ['lib:/lib', /anonymous, 'outer:/outer', 'given:/given', './Up_loads:/up', 'was-path:/srv', './new:/new']
volumes: {lib: , was-path: , unused: , outer: {external: true, name: Old_Data}, given: {name: my.name}}";
    let keys = [("my_shop_lib", "lib"), ("my_shop_unused", "unused"), ("my.name", "given")];
    keys.iter().for_each(|(volume, key)| world.volume(1, volume, Some(key)));
    ["a1", "a2", "a3", "Old_Data"].iter().for_each(|volume| world.volume(1, volume, None));
    ["there/up", "there/srv", "My_Shop/new", "My_Shop/Up_loads"]
        .iter()
        .for_each(|path| write(&world.path(path).join("name"), path));
    let [up, srv] = ["there/up", "there/srv"].map(|path| world.path(path).display().to_string());
    let mounts = [
        ("my_shop_lib", "/lib"),
        ("a1", "/lib/data"),
        ("a2", "/cache"),
        ("a3", "/anonymous"),
        ("Old_Data", "/outer"),
        ("my.name", "/given"),
        (&up, "/up"),
        (&srv, "/srv"),
    ];
    world.container(1, "my_shop", "App_1-1", &mounts);
    world.set_image(1, "nested");
    let Seen { outcome, text } = world.deploy(file, "--take-over").await;
    assert!(outcome.is_ok() && !text.contains("left behind"), "{outcome:?} {text}");
    let uploads = crate::manifest::project::key(&name("local"), "Up_loads");
    for (key, file, content) in [
        ("lib", "name", "my_shop_lib"),
        ("lib", "data/name", "a1"),
        ("app-1-cache", "name", "a2"),
        ("app-1-anonymous", "name", "a3"),
        ("outer", "name", "Old_Data"),
        ("given", "name", "my.name"),
        (uploads.as_str(), "name", "there/up"),
        ("was-path", "name", "there/srv"),
        ("local-new", "name", "My_Shop/new"),
        ("unused", "name", "my_shop_unused"),
    ] {
        assert_eq!(world.read(key, file).await.as_deref(), Some(content), "{key}: {text}");
    }
    let ProjectOutcome::Deployed(again) = world.deploy(file, "").await.outcome.unwrap().outcome
    else {
        panic!("it is deployed")
    };
    assert!(again.changes.iter().all(|change| change.change == crate::api::ChangeKind::Unchanged));
}

#[tokio::test]
async fn each_member_of_a_set_gets_its_own_containers_volume() {
    let world = World::new(2).await;
    for (id, volume) in [("db-1", "first"), ("db-2", "second")] {
        world.volume(0, volume, None);
        world.container(0, "my_shop", id, &[(volume, "/data")]);
    }
    let file = "services: {db: {image: db, volumes: [/data], deploy: {replicas: 2}}}";
    world.deploy(file, "--take-over").await.outcome.unwrap();
    assert_eq!(world.read("db-data-1", "name").await.as_deref(), Some("first"));
    assert_eq!(world.read("db-data-2", "name").await.as_deref(), Some("second"));
}

#[tokio::test]
async fn an_ambiguous_or_busy_source_is_refused_and_an_unsearched_node_is_named() {
    let world = World::new(3).await;
    (0..2).for_each(|node| world.volume(node, "my_shop_db_data", Some("db_data")));
    world.container(1, "backup", "job-1", &[("my_shop_db_data", "/data")]);
    world.cluster.isolate(2).await;
    for (flags, why) in [
        ("", "several machines: node-1, node-2"),
        ("--from=node-2", "backup-job-1 on node-2 writes to"),
        ("", "node-3 was not searched"),
        ("--from=node-3", "cannot tell whether Docker Compose has the project; node-3 was not"),
        ("--from=node-9", "there is no node"),
    ] {
        let error = world.deploy(FILE, flags).await.outcome.unwrap_err();
        assert!(error.message.contains(why) && world.is_empty(), "{error:?}");
    }
    let Seen { outcome, text } = world.deploy(FILE, "--from=node-1 --plan").await;
    assert!(outcome.is_ok() && text.contains("node-3 was not searched"), "{text}");
    world.deploy(FILE, "--no-take-over").await.outcome.unwrap();
    assert_eq!(world.read("db-data", "name").await, None);
}

#[tokio::test]
async fn compose_is_restarted_when_the_coordinator_or_its_own_agent_dies() {
    use flocker_protocol::messages::MachineCommand::Stop;
    let world = World::new(2).await;
    world.run_compose(1);
    let (coordinator, cx) = (&world.cluster.nodes[0].cx, &world.cluster.nodes[1].cx);
    let (journal, kept) = (cx.takeover_journals().join("my-shop"), world.path("journal"));
    let mut tasks = JoinSet::new();
    let mut link = connect(coordinator, cx.me, &mut tasks).await.unwrap();
    link.ask(|reply| Stop(name("my-shop"), reply), WORK_TIMEOUT).await.unwrap();
    fs::copy(&journal, &kept).unwrap();
    drop((tasks, link));
    eventually("the journal is gone", async || (!journal.exists()).then_some(())).await;
    flocker_protocol::compose::recover(&cx.docker.socket, &kept).await.unwrap();
    assert_eq!(world.changes(1)[2..], ["start db-1", "update db-1", "start db-1", "update db-1"]);
    assert!(!kept.exists());
}

#[tokio::test]
async fn a_directory_that_a_service_has_emptied_does_not_get_composes_files_again() {
    let (world, file) =
        (World::new(1).await, "services: {db: {image: db, volumes: ['./jobs:/jobs']}}");
    let jobs = world.path("My_Shop/jobs");
    write(&jobs.join("job"), "once");
    world.container(0, "my_shop", "db-1", &[(jobs.to_str().unwrap(), "/jobs")]);
    world.deploy(file, "--take-over").await.outcome.unwrap();
    world.cluster.settle().await;
    fs::remove_file(world.cluster.mounts("db")["/jobs"].join("job")).unwrap();
    assert_eq!(filled(&world).await, BTreeSet::from([name("local-jobs")]));
}

#[tokio::test]
async fn a_member_that_is_added_after_a_takeover_gets_the_local_file() {
    let world = World::new(1).await;
    let file = "services:\n  a: &member {image: db, volumes: ['./conf:/conf'], x-flocker: {member-of: db}}\n  b: *member";
    let conf = world.path("My_Shop/conf");
    write(&conf, "settings");
    for container in ["a-1", "b-1"] {
        world.container(0, "my_shop", container, &[(conf.to_str().unwrap(), "/conf")]);
    }
    world.deploy(file, "--take-over").await.outcome.unwrap();
    write(&world.path("My_Shop/compose.yaml"), &format!("{file}\n  c: *member"));
    assert_eq!(filled(&world).await, ["copy-a-conf", "copy-b-conf"].map(name).into());
}

/// The keys of the relative paths that the next deployment would not send.
async fn filled(world: &World) -> BTreeSet<Name> {
    let loaded = loader::load(&Options { directory: world.path("My_Shop"), ..Options::default() });
    let Ok((Loaded::Project(project, _), _)) = loaded else { panic!("{loaded:?}") };
    let (grant, options) = (Grant::for_project(&project), TakeoverOptions::default());
    let inspect = |reply| Request::Inspect { project: *project, is_plan: false, options, reply };
    request(&world.cluster, inspect, grant, "").await.outcome.unwrap().filled
}
