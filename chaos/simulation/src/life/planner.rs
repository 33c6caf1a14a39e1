//! The releases of a project's life against the pure deployment planner, with no agent.
//!
//! A plan has no data, so a volume's data is represented by the place where the plan mounts it.

use std::collections::{BTreeMap, BTreeSet};

use flocker::api::ProjectRequest;
use flocker_base::{StoreId, VolumeId, WallTime};
use flocker_manifest::loader::{self, Loaded, Options};
use flocker_model::ServiceSpec;
use flocker_placement::allocate::Candidate;
use flocker_plan::deploy::project::history::History;
use flocker_plan::deploy::project::{Mesh, Scope, resolve_after};
use flocker_plan::deploy::{self, Plan, placing::Placer};
use flocker_plan::image_layout::ImageLayout;

use super::changes::check_out;
use super::file::{CHANGES, File, Name, WIKI};
use crate::checks::Check;
use crate::history::history;
use crate::projects::PUBLIC_IMAGE;
use crate::random::{pick, seeded};

const RELEASES: u32 = 30;

/// A replicated volume, and a directory in it. Data that began in its root has none, wherever that is now.
type Place = (VolumeId, Option<String>);

/// What the deployments have written.
#[derive(Default)]
struct Records {
    mesh: Mesh,
    history: Option<History>,
    /// Where each volume was first mounted.
    places: BTreeMap<Name, Place>,
}

/// Runs the selected releases, or else all.
pub(crate) async fn run(selected: Option<&[usize]>) {
    let mut records = Records::default();
    let mut file = File::first();
    let seeds = Vec::from_iter((0..RELEASES).map(|_| rand::random()));
    for (code, (number, seed)) in (2..).zip(seeds.into_iter().enumerate()) {
        if selected.is_some_and(|selected| !selected.contains(&number)) {
            continue;
        }
        history().steps.push(number);
        let mut next = file.clone();
        let change = seeded(seed, async {
            let change = pick(CHANGES);
            next.repair(code);
            next.apply(change, code);
            change
        });
        let change = change.await;
        history().note(WIKI, &format!("the file changes by {change:?}, to code {code}"));
        if !next.is_within_limits() {
            continue;
        }
        let outcome = records.release(&next, code);
        if history().judge(Check::ChangeAsModelled, WIKI, outcome) {
            file = next;
        }
    }
}

impl Records {
    fn release(&mut self, file: &File, number: u32) -> Result<(), String> {
        let kind = if file.has_override { "a valid file with an override" } else { "a valid file" };
        let refused = |why| format!("planner: {kind} is refused: {why}");
        let request = load(file, number).map_err(refused)?;
        self.deploy(&request).map_err(refused)?;
        self.compare(file)?;
        let again = self.deploy(&request).map_err(refused)?;
        if again.volumes.is_empty() && again.services.is_empty() && again.routes.is_empty() {
            Ok(())
        } else {
            Err(format!("planner: the same file has changes again: {:?}", again.changes))
        }
    }

    /// Plans a deployment, and writes its records.
    fn deploy(&mut self, request: &ProjectRequest) -> Result<Plan, String> {
        let images = [(PUBLIC_IMAGE.to_owned(), Ok(ImageLayout::default()))].into();
        let resolution =
            resolve_after(self.history.as_ref(), request, &self.mesh, &images, Scope::Cluster)
                .map_err(|error| error.message)?;
        let resolved = resolution.resolved;
        let existing = &mut self.mesh.existing;
        let placer = Placer::plain(&[1, 2, 3].map(node));
        let plan = deploy::plan_with(
            &resolved.deployment,
            existing,
            placer,
            WallTime::default(),
            rand::random,
        )
        .map_err(|error| error.message)?;
        existing.volumes.extend(plan.volumes.iter().map(|it| (it.name.clone(), it.clone())));
        existing.services.extend(plan.services.iter().map(|it| (it.name.clone(), it.clone())));
        existing.routes.extend(plan.routes.iter().map(|it| (it.key.clone(), it.clone())));
        for orphan in &resolved.orphans {
            existing.services.remove(&orphan.name);
            existing.routes.retain(|_, route| route.service != orphan.id);
        }
        self.mesh.secrets.extend(resolved.deployment.secrets.iter().map(|it| it.name.clone()));
        self.mesh.projects = vec![resolved.record];
        self.history = Some(resolution.history);
        Ok(plan)
    }

    /// The services are the file's, and each volume is where it has always been, by itself.
    fn compare(&mut self, file: &File) -> Result<(), String> {
        let services = &self.mesh.existing.services;
        let planned = BTreeSet::from_iter(services.keys().map(flocker_base::Name::as_str));
        let wanted =
            BTreeSet::from_iter(file.services.keys().copied().chain(file.job.map(|_| "upgrade")));
        if planned != wanted {
            return Err(format!("planner: the services are {planned:?}, not {wanted:?}"));
        }
        for service in services.values() {
            let Some(own) = file.services.get(service.name.as_str()) else { continue };
            for volume in &own.volumes {
                let place =
                    place_of(service, volume).ok_or(format!("planner: {volume} is not mounted"))?;
                if *self.places.entry(volume).or_insert(place.clone()) != place {
                    return Err(format!("planner: the volume {volume} has left its data behind"));
                }
            }
        }
        let is_distinct = BTreeSet::from_iter(self.places.values()).len() == self.places.len();
        is_distinct.then_some(()).ok_or("planner: two volumes share their data".to_owned())
    }
}

fn load(file: &File, number: u32) -> Result<ProjectRequest, String> {
    let options = Options {
        directory: std::env::current_dir().expect("there is one"),
        files: check_out(file, number)
            .split(' ')
            .filter(|word| *word != "-f")
            .map(Into::into)
            .collect(),
        project_name: Some(WIKI.to_owned()),
        ..Options::default()
    };
    match loader::load(&options) {
        Ok((Loaded::Project(project, _), _)) => {
            let mut request = ProjectRequest::new(*project);
            request.remove_orphans = true;
            Ok(request)
        }
        other => Err(format!("{:?}", other.err())),
    }
}

fn place_of(service: &ServiceSpec, volume: Name) -> Option<Place> {
    let whole = service.volume.as_ref()?;
    let target = format!("/{volume}");
    if whole.path == target {
        return Some((whole.volume, None));
    }
    let options = service.options();
    let part = options.mounts.iter().find(|mount| mount.target == target)?.part()?;
    let member = part.member.as_ref().filter(|member| options.root_member.as_ref() != Some(member));
    Some((whole.volume, member.map(ToString::to_string)))
}

fn node(number: u8) -> Candidate {
    Candidate {
        store: StoreId::from_bytes([number; 16]),
        region: flocker_base::Name::new("default").expect("it is a name"),
        zone: None,
        load: 0,
        storage: None,
        docker: true,
        witness: false,
    }
}
