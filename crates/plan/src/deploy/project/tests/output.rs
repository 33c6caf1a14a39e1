//! Snapshots of the planner's plans and refusals for Compose files. They use no runtime and no agent.
//!
//! The cluster has `node-1` and `node-2` in the region `eu`, and `node-3` in `us`. No image declares
//! a volume.

use std::collections::BTreeMap;

use flocker_base::{Name, StoreId, WallTime};
use flocker_gossip::model::{ServiceSpec, VolumeSpec};

use crate::deploy::project::history::History;
use crate::deploy::project::mounts::MountChange;
use crate::deploy::project::rules::rules;
use crate::deploy::project::{
    ImageVolumes, Mesh, Resolution, Scope, application, differences, endpoints, image_volumes,
    resolve_after, unit,
};
use crate::deploy::tests::nodes;
use crate::deploy::{Placer, Plan, plan_with};
use flocker_documents::{ApiError, PlannedChange, ProjectRequest};
use flocker_manifest::loader::{self, LoadError, Loaded, Options};

const BLOG: &str = "
services:
  db:
    image: mariadb:11
    restart: always
    environment: {MARIADB_DATABASE: blog}
    volumes: ['database:/var/lib/mysql']
  wordpress:
    image: wordpress:6.7
    restart: always
    depends_on: [db]
    environment: {WORDPRESS_DB_HOST: db}
    ports: ['8080:80']
    volumes: ['site:/var/www/html']
volumes:
  database:
  site:
";

const SHOP: &str = "
services:
  web:
    image: shop:1
    expose: [8000]
    deploy: {replicas: 3}
    depends_on:
      db: {condition: service_healthy}
      migrate: {condition: service_completed_successfully}
  migrate:
    image: shop:1
    command: [manage, migrate]
    depends_on: [db]
  db:
    image: postgres:17
    restart: always
    healthcheck: {test: [CMD, pg_isready]}
    volumes: ['data:/var/lib/postgresql/data']
volumes:
  data:
";

const WIKI: &str = "
services:
  wiki:
    image: wiki:2
    restart: always
    expose: [3000]
    volumes: ['pages:/pages']
volumes:
  pages:
";

const GATEWAY: &str = "
services:
  site:
    image: nginx:1.27
    restart: always
    expose: [80]
    x-flocker: {routes: ['http://www.example.com', 'https://shop.example.com']}
  dns:
    image: coredns/coredns:1.12
    restart: always
    ports: ['5353:53/udp', '5353:53/tcp']
";

const PHOTOS: &str = "
services:
  server:
    image: photos:1
    restart: always
    ports: ['2283:2283']
    volumes: ['library:/library', 'thumbnails:/thumbnails']
  indexer:
    image: photos-indexer:1
    restart: always
    volumes: ['library:/library:ro']
  cache:
    image: valkey/valkey:8
    restart: always
    volumes: ['cache:/data']
volumes:
  library:
  thumbnails:
  cache:
";

const REDIS_PAIR: &str = "
services:
  primary:
    image: redis:7
    restart: always
    volumes: ['primary:/data']
  replica:
    image: redis:7
    restart: always
    command: redis-server --replicaof primary 6379
    volumes: ['replica:/data']
volumes:
  primary:
  replica:
";

const DECLARED_ENSEMBLE: &str = "
x-member: &member
  image: ledger:3
  restart: always
  expose: [7000]
  x-flocker: {member-of: ledger}
services:
  first: {<<: *member, volumes: ['first:/data']}
  second: {<<: *member, volumes: ['second:/data']}
  third: {<<: *member, volumes: ['third:/data']}
volumes: {first: , second: , third: }
";

const QUEUE: &str = "
services:
  broker:
    image: broker:4
    restart: always
    expose: [5672]
    volumes: ['spool:/spool']
    x-flocker: {instances: 3}
volumes:
  spool:
";

#[test]
fn a_first_deployment_and_its_updates() {
    let mut transcript = Transcript::default();
    transcript.deploy("first deployment", "blog", BLOG);
    transcript.deploy("unchanged", "blog", BLOG);
    transcript.deploy("changed image", "blog", &edit(BLOG, "wordpress:6.7", "wordpress:6.8"));
    transcript.assert_matches("plan-updates");
}

#[test]
fn dependencies_and_a_job() {
    let mut transcript = Transcript::default();
    transcript.deploy("first deployment", "shop", SHOP);
    transcript.deploy("unchanged", "shop", SHOP);
    transcript.deploy(
        "changed database image",
        "shop",
        &edit(SHOP, "postgres:17", "postgres:17.2"),
    );
    transcript.assert_matches("plan-dependencies");
}

#[test]
fn a_volume_is_added_and_removed() {
    let with_uploads = edit(WIKI, "'pages:/pages'", "'pages:/pages', 'uploads:/uploads'");
    let mut transcript = Transcript::default();
    transcript.deploy("first deployment", "wiki", WIKI);
    transcript.deploy("added volume", "wiki", &format!("{with_uploads}  uploads:\n"));
    transcript.deploy("removed volume", "wiki", WIKI);
    transcript.assert_matches("plan-added-and-removed-volume");
}

#[test]
fn a_volume_is_renamed() {
    let renamed = edit(&edit(WIKI, "'pages:", "'content:"), "  pages:", "  content:");
    let same_name = edit(&renamed, "  content:", "  content: {name: wiki_pages}");
    let mut transcript = Transcript::default();
    transcript.deploy("first deployment", "wiki", WIKI);
    transcript.deploy("another key with the old name", "wiki", &same_name);
    transcript.deploy("the first key again", "wiki", WIKI);
    transcript.deploy("another key and name", "wiki", &renamed);
    transcript.assert_matches("plan-renamed-volume");
}

#[test]
fn a_service_leaves_the_file() {
    let without_dns = GATEWAY.split_once("  dns:").expect("the file has the service").0;
    let mut transcript = Transcript::default();
    transcript.deploy("first deployment", "gateway", GATEWAY);
    transcript.deploy("without dns", "gateway", without_dns);
    transcript.deploy_with("with --remove-orphans", "gateway", without_dns, |request| {
        request.remove_orphans = true;
    });
    transcript.assert_matches("plan-orphans");
}

#[test]
fn routes() {
    let mut transcript = Transcript::default();
    transcript.deploy("first deployment", "gateway", GATEWAY);
    transcript.deploy(
        "added host",
        "gateway",
        &edit(GATEWAY, "['http:", "['http://example.com', 'http:"),
    );
    transcript.deploy("another project with the same routes", "rival", GATEWAY);
    transcript.assert_matches("plan-routes");
}

#[test]
fn two_projects_with_the_same_names() {
    let mut transcript = Transcript::default();
    transcript.deploy("first project", "blog", BLOG);
    transcript.deploy("second project on the same port", "news", BLOG);
    transcript.deploy("second project on its own port", "news", &edit(BLOG, "8080", "8081"));
    transcript.assert_matches("plan-two-projects");
}

#[test]
fn groups() {
    let joined = edit(PHOTOS, "'library:/library:ro'", "'library:/library:ro', 'cache:/cache'");
    let mut transcript = Transcript::default();
    transcript.deploy("first deployment", "photos", PHOTOS);
    transcript.deploy("unchanged", "photos", PHOTOS);
    transcript.deploy("a service mounts volumes of two groups", "photos", &joined);
    transcript.assert_matches("plan-groups");
}

#[test]
fn ensembles() {
    let automatic = edit(DECLARED_ENSEMBLE, "{first: ,", "{first: {x-flocker: {failover: auto}},");
    let without_volume = edit(DECLARED_ENSEMBLE, ", volumes: ['third:/data']", "");
    let mut transcript = Transcript::default();
    transcript.deploy("recognized members", "cache", REDIS_PAIR);
    transcript.deploy("a member with automatic failover", "ledger", &automatic);
    transcript.deploy("a member without a volume", "ledger", &without_volume);
    transcript.deploy("declared members", "ledger", DECLARED_ENSEMBLE);
    transcript.assert_matches("plan-ensembles");
}

#[test]
fn a_set_shrinks() {
    let mut transcript = Transcript::default();
    transcript.deploy("three instances", "queue", QUEUE);
    transcript.deploy("two instances", "queue", &edit(QUEUE, "instances: 3", "instances: 2"));
    transcript.assert_matches("plan-sets");
}

#[test]
fn more_replicas_than_nodes() {
    let file = edit(WIKI, "  pages:", "  pages: {x-flocker: {replicas: 3, remote-replicas: 2}}");
    let mut transcript = Transcript::default();
    transcript.deploy("first deployment", "wiki", &file);
    transcript.assert_matches("plan-shortfalls");
}

#[test]
fn refusals() {
    let external = edit(WIKI, "  pages:", "  pages: {external: true}");
    let undeclared = edit(WIKI, "'pages:", "'page:");
    let misspelt = edit(WIKI, "restart:", "restrat:");
    let unknown_dependency = edit(BLOG, "[db]", "[database]");
    let other_application =
        edit(&edit(BLOG, "mariadb:11", "postgres:17"), "wordpress:6.7", "ghost:5");
    let mut transcript = Transcript::default();
    transcript.deploy("missing external volume", "wiki", &external);
    transcript.deploy("undeclared volume", "wiki", &undeclared);
    transcript.deploy("misspelt key", "wiki", &misspelt);
    transcript.deploy("unknown dependency", "blog", &unknown_dependency);
    transcript.deploy("first deployment", "blog", BLOG);
    transcript.deploy("another application under the same name", "blog", &other_application);
    transcript.assert_matches("plan-refusals");
}

fn edit(file: &str, from: &str, to: &str) -> String {
    assert!(file.contains(from), "the file has no '{from}'");
    file.replace(from, to)
}

/// A cluster that keeps what each deployment wrote, and what the planner said of each.
#[derive(Default)]
struct Transcript {
    mesh: Mesh,
    histories: BTreeMap<Name, History>,
    last_id: u8,
    lines: Vec<String>,
}

impl Transcript {
    /// The clients' directory of every project.
    const DIRECTORY: &str = "/srv/app";

    fn deploy(&mut self, title: &str, project: &str, file: &str) {
        self.deploy_with(title, project, file, |_| {});
    }

    fn deploy_with(
        &mut self,
        title: &str,
        project: &str,
        file: &str,
        change: impl FnOnce(&mut ProjectRequest),
    ) {
        self.lines.push(format!("# {project}: {title}"));
        if let Some(mut request) = self.load(project, file) {
            change(&mut request);
            match self.plan(&request) {
                Ok((resolution, plan)) => {
                    let resolved = &resolution.resolved;
                    let removed: Vec<&Name> = resolved.orphans.iter().map(unit).collect();
                    let ports = endpoints::port_changes(&self.mesh, &resolved.record, &removed);
                    self.apply(&resolution, &plan);
                    self.describe(&resolution, &plan, &ports);
                }
                Err(ApiError { code, message, hint }) => {
                    self.lines.push(format!("refused ({code:?}): {message}\nhint: {hint}"));
                }
            }
        }
        self.lines.push(String::new());
    }

    fn assert_matches(&self, name: &str) {
        insta::with_settings!({prepend_module_to_snapshot => false, omit_expression => true}, {
            insta::assert_snapshot!(name, self.lines.join("\n"));
        });
    }

    /// Records the loader's diagnostics, and returns the request unless the file has an error.
    fn load(&mut self, project: &str, file: &str) -> Option<ProjectRequest> {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("compose.yaml");
        flocker_base::durable::write_plain(&path, file.trim_start().as_bytes(), 0o600)
            .expect("writes");
        let options = Options {
            directory: directory.path().into(),
            project_name: Some(project.into()),
            ..Options::default()
        };
        let (request, diagnostics) = match loader::load(&options) {
            Ok((Loaded::Project(project, _), diagnostics)) => {
                (Some(ProjectRequest::new(*project)), diagnostics)
            }
            Err(LoadError::Invalid(diagnostics)) => (None, diagnostics),
            other => panic!("{other:?}"),
        };
        let temporary = directory.path().display().to_string();
        for diagnostic in diagnostics {
            self.lines.push(diagnostic.to_string().replace(&temporary, Self::DIRECTORY));
        }
        request
    }

    fn plan(&mut self, request: &ProjectRequest) -> Result<(Resolution, Plan), ApiError> {
        let history = self.histories.get(&request.project.name);
        let known = history.cloned().unwrap_or_default();
        let warning = application::check(request, Some(Self::DIRECTORY), &self.mesh, &known)?;
        let drafts = request.project.deployment.services.iter();
        let containers = drafts.filter_map(|draft| draft.engine.container());
        let images: ImageVolumes =
            containers.map(|container| (container.image.clone(), Ok(Vec::new()))).collect();
        let mut resolution = resolve_after(
            history,
            request,
            &self.mesh,
            &image_volumes::layouts(&images),
            Scope::Cluster,
        )?;
        resolution.history.directory = Some(Self::DIRECTORY.to_owned());
        let resolved = &mut resolution.resolved;
        resolved.warnings.extend(warning);

        let mut candidates = nodes();
        for candidate in &mut candidates {
            candidate.docker = true;
        }
        let mut placer = Placer::plain(&candidates);
        placer.rules = rules(&request.project, &resolved.record, &resolved.deployment)?;
        let random = || {
            self.last_id += 1;
            [self.last_id; 10]
        };
        let now = WallTime::from_millis(5);
        let plan = plan_with(&resolved.deployment, &self.mesh.existing, placer, now, random)?;
        Ok((resolution, plan))
    }

    fn apply(&mut self, resolution: &Resolution, plan: &Plan) {
        let existing = &mut self.mesh.existing;
        for volume in &plan.volumes {
            existing.volumes.insert(volume.name.clone(), volume.clone());
        }
        for service in &plan.services {
            existing.services.insert(service.name.clone(), service.clone());
        }
        for route in &plan.routes {
            existing.routes.insert(route.key.clone(), route.clone());
        }
        for service in resolution.resolved.orphans.iter().chain(&plan.surplus) {
            existing.services.remove(&service.name);
            existing.routes.retain(|_, route| route.service != service.id);
        }
        let record = &resolution.resolved.record;
        self.mesh.projects.retain(|project| project.name != record.name);
        self.mesh.projects.push(record.clone());
        self.histories.insert(record.name.clone(), resolution.history.clone());
    }

    fn describe(&mut self, resolution: &Resolution, plan: &Plan, ports: &[PlannedChange]) {
        let resolved = &resolution.resolved;
        let mut lines = Vec::new();
        for change in &plan.changes {
            let verb = format!("{:?} {:?}", change.change, change.record).to_lowercase();
            lines.push(format!("{verb} {}", change.name));
        }
        for port in ports {
            let verb = format!("{:?}", port.change).to_lowercase();
            lines.push(format!("{verb} published port {}", port.name));
        }
        for service in resolved.orphans.iter().chain(&plan.surplus) {
            lines.push(format!("removed service {}", service.name));
        }
        lines.extend(plan.volumes.iter().map(volume_record));
        lines.extend(plan.services.iter().map(|service| self.service_record(service)));
        lines.extend(resolution.mounts.iter().map(mount_change));
        let differences = differences::notes(&resolved.deployment.services);
        for note in resolved.notes.iter().cloned().chain(differences) {
            lines.push(format!("note: {note}"));
        }
        for warning in plan.shortfalls.iter().chain(&resolved.warnings) {
            lines.push(format!("warning: {warning}"));
        }
        self.lines.extend(lines);
    }

    fn service_record(&self, service: &ServiceSpec) -> String {
        let image = &service.engine.container().expect("a container").image;
        let mut text = format!("write service {}: {} of {image}", service.name, service.instances);
        let Some(mount) = &service.volume else { return text };
        let mut volumes = self.mesh.existing.volumes.values();
        let volume = volumes.find(|volume| volume.id == mount.volume).expect("the volume exists");
        if !mount.path.is_empty() {
            text += &format!(", volume {} at {}", volume.name, mount.path);
        }
        for mount in &service.options().mounts {
            let Some(part) = mount.part() else { continue };
            let member =
                part.member.as_ref().map(|member| format!("/{member}")).unwrap_or_default();
            text += &format!(", volume {}{member} at {}", volume.name, mount.target);
        }
        text
    }
}

fn volume_record(volume: &VolumeSpec) -> String {
    let replicas: Vec<String> = volume.birth.replicas.iter().map(node_name).collect();
    format!(
        "write volume {}: master {}, copies on {}, failover {:?}, a snapshot every {:?}",
        volume.name,
        node_name(&volume.birth.master),
        replicas.join(" "),
        volume.policy.failover,
        volume.policy.snapshot_interval,
    )
}

fn node_name(store: &StoreId) -> String {
    let index = nodes().iter().position(|node| node.store == *store).expect("a known node");
    format!("node-{}", index + 1)
}

fn mount_change(change: &MountChange) -> String {
    let before = change.before.as_deref().unwrap_or("(none)");
    let after = match &change.after {
        Some((volume, content)) => format!("{volume}, {content}"),
        None => "(none)".to_owned(),
    };
    format!("data of {} at {}: {before} -> {after}", change.service, change.target)
}
