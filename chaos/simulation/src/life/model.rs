//! What the manual says that each command does to a project's code and data. Pure.
//!
//! Where the manual leaves a choice, the model keeps every possibility, until one has been observed.

use std::collections::{BTreeMap, BTreeSet};

use super::file::{Defect, File, Instance, MIGRATED, Name, SERVICES};
use super::site::Site;

/// The file that clients write to, in every volume.
pub(super) const ROW: Name = "row";
/// The file with the highest migration that has run on a volume.
pub(super) const SCHEMA: Name = "schema";

/// A volume, and a file in it.
pub(super) type Place = (Name, Name);
pub(super) type Services = BTreeMap<Name, Instance>;

/// What a user sees of a project.
#[derive(Debug, Default)]
pub(super) struct Observation {
    pub(super) services: Services,
    /// The files of the volumes that those have mounted. One that does not exist has no value.
    pub(super) files: BTreeMap<Place, Option<u32>>,
}

/// The values that a file may have.
#[derive(Clone, Debug)]
struct Content {
    values: BTreeSet<Option<u32>>,
    /// Wrong values that have an obvious cause, each with its description.
    suspects: BTreeMap<Option<u32>, String>,
}

/// The files of all volumes that exist, mounted or not.
#[derive(Clone, Debug, Default)]
pub(super) struct Data(BTreeMap<Place, Content>);

/// A state to which a command can return.
#[derive(Clone, Debug, Default)]
pub(super) struct Moment {
    pub(super) services: Services,
    /// The services that a failed job has left stopped, as they ran last.
    pub(super) held_back: Services,
    pub(super) job: Option<u32>,
    pub(super) data: Data,
    /// What its routes may be.
    pub(super) sites: BTreeSet<Site>,
    /// Whether the release that was wanted then had failed.
    pub(super) follows_failure: bool,
    /// Its volumes that have been removed since.
    pub(super) removed: BTreeSet<Name>,
}

/// What a command may leave.
#[derive(Clone, Debug)]
pub(super) struct Expectation {
    /// A service without an entry must not run.
    services: BTreeMap<Name, Vec<Option<Instance>>>,
    pub(super) data: Data,
}

pub(super) fn volumes_of(services: &Services) -> BTreeSet<Name> {
    services.values().flat_map(|service| service.volumes.iter().copied()).collect()
}

impl Data {
    pub(super) fn volumes(&self) -> BTreeSet<Name> {
        self.0.keys().map(|(volume, _)| *volume).collect()
    }

    pub(super) fn set(&mut self, place: Place, value: Option<u32>) {
        self.0
            .insert(place, Content { values: BTreeSet::from([value]), suspects: BTreeMap::new() });
    }

    /// Leaves the value that was written last as the only one.
    pub(super) fn keep_newest(&mut self, place: Place, cause: &str) {
        let Some(content) = self.0.get_mut(&place) else { return };
        let newest = content.values.pop_last();
        let others = std::mem::replace(&mut content.values, newest.into_iter().collect());
        content.suspects.extend(others.into_iter().map(|value| (value, cause.to_owned())));
    }

    pub(super) fn allow(&mut self, place: Place, value: Option<u32>) {
        if let Some(content) = self.0.get_mut(&place) {
            content.values.insert(value);
        }
    }

    /// Adds the possibilities of another state, for the files that this has.
    pub(super) fn allow_all(&mut self, other: &Self, is_meant: impl Fn(Place) -> bool) {
        for (place, content) in self.0.iter_mut().filter(|(place, _)| is_meant(**place)) {
            content.values.extend(other.0.get(place).map_or([None].into(), |it| it.values.clone()));
        }
    }

    /// Takes a volume from another state.
    pub(super) fn take(&mut self, volume: Name, other: &Self) {
        self.0.extend(other.0.clone().into_iter().filter(|((own, _), _)| *own == volume));
    }

    /// Names the cause for the case that a volume is found empty.
    fn suspect_emptied(&mut self, volume: Name, cause: &str) {
        for (_, content) in self.0.iter_mut().filter(|((own, _), _)| *own == volume) {
            content.suspects.insert(None, cause.to_owned());
        }
    }

    pub(super) fn delete(&mut self, volume: Name) {
        self.0.retain(|(own, _), _| *own != volume);
    }

    /// A volume that does not exist yet is created empty.
    fn create(&mut self, services: &Services) {
        for volume in volumes_of(services).difference(&self.volumes()) {
            [ROW, SCHEMA].into_iter().for_each(|file| self.set((volume, file), None));
        }
    }

    /// A job that runs raises the schema to its code.
    fn migrate(&mut self, job: Option<u32>, is_certain: bool) {
        let Some(schema) = self.0.get_mut(&(MIGRATED, SCHEMA)) else { return };
        let raised = BTreeSet::from_iter(schema.values.iter().map(|value| job.max(*value)));
        schema.values.retain(|_| !is_certain);
        schema.values.extend(raised);
    }

    pub(super) fn adopt(&mut self, observation: &Observation) {
        observation.files.iter().for_each(|(place, value)| self.set(*place, *value));
    }
}

impl Moment {
    /// A volume that its services mount, and that has been removed since. A way back may refuse for it.
    pub(super) fn missing_volume(&self) -> Option<Name> {
        volumes_of(&self.services).intersection(&self.removed).next().copied()
    }

    /// A way back gives a service that waited for a failed job its previous definition, with the project's secret.
    pub(super) fn resume_held_back(&mut self) {
        let secret = self.services.values().find_map(|own| own.secret);
        for (name, own) in std::mem::take(&mut self.held_back) {
            self.services.insert(name, Instance { secret: own.secret.and(secret), ..own });
        }
    }

    /// A rollback does not bring back a removed service whose volumes are gone too.
    pub(super) fn leave_out_services_without_data(&mut self, present: &Self) {
        self.services.retain(|name, own| {
            present.services.contains_key(name)
                || own.volumes.is_empty()
                || !own.volumes.is_subset(&self.removed)
        });
    }
}

impl Expectation {
    fn of(services: &Services, data: &Data) -> Self {
        let mut data = data.clone();
        data.create(services);
        let services = services.iter().map(|(name, own)| (*name, vec![Some(own.clone())]));
        Self { services: services.collect(), data }
    }

    pub(super) fn unchanged(present: &Moment) -> Self {
        Self::of(&present.services, &present.data)
    }

    /// `down` keeps the volumes.
    pub(super) fn down(present: &Moment) -> Self {
        Self::of(&Services::new(), &present.data)
    }

    pub(super) fn deployed(present: &Moment, file: &File) -> Self {
        let mut expectation = Self::of(&file.services, &present.data);
        let is_new = file.job != present.job && !present.follows_failure;
        expectation.data.migrate(file.job, is_new);
        expectation
    }

    /// What is broken, or waits for a failed job, stays as it was. Any other service may have been updated.
    /// A broken server stays down instead if the job may have written to its volume meanwhile.
    pub(super) fn partly_deployed(present: &Moment, file: &File) -> Self {
        let mut expectation = Self::of(&file.services, &present.data);
        if file.defect != Some(Defect::FailingJob) {
            expectation.data.migrate(file.job, false);
        }
        let stays = match file.defect {
            Some(Defect::Server(name, _)) => Some(name),
            Some(Defect::FailingJob) => Some("site"),
            None => None,
        };
        for (name, _) in SERVICES {
            let options = expectation.services.entry(name).or_insert(vec![None]);
            options.retain(|_| stays != Some(name));
            options.push(present.services.get(name).cloned());
            // A waiting service stops at once if its volumes change.
            let volumes = |services: &Services| services.get(name).map(|own| own.volumes.clone());
            let is_waiting = file.defect == Some(Defect::FailingJob) && stays == Some(name);
            let may_be_paused = stays == Some(name) && name == "sql" && file.job.is_some();
            if may_be_paused
                || (is_waiting && volumes(&present.services) != volumes(&file.services))
            {
                options.push(None);
            }
        }
        // What waits for a failed job keeps its secret too.
        let waiting = expectation.services.get("site").cloned();
        let waiting = waiting.filter(|_| file.defect == Some(Defect::FailingJob));
        expectation = expectation.with_either_secret(&present.services, &file.services);
        expectation.services.extend(waiting.map(|options| ("site", options)));
        expectation
    }

    /// A site that had kept an earlier secret behind a failed job may return with the project's.
    fn with_held_secret(mut self, target: &Services) -> Self {
        let secret = target.get("sql").and_then(|own| own.secret);
        if let Some(site) = target.get("site").filter(|own| own.secret.and(secret).is_some()) {
            let options = self.services.entry("site").or_default();
            options.push(Some(Instance { secret, ..site.clone() }));
        }
        self
    }

    /// Secrets belong to the project, so a service that alone keeps or regains a definition may have either value.
    fn with_either_secret(mut self, one: &Services, other: &Services) -> Self {
        let secrets = Vec::from_iter(one.values().chain(other.values()).filter_map(|it| it.secret));
        for options in self.services.values_mut() {
            for own in options.clone().into_iter().flatten().filter(|own| own.secret.is_some()) {
                options.extend(
                    secrets.iter().map(|it| Some(Instance { secret: Some(*it), ..own.clone() })),
                );
            }
        }
        self
    }

    /// The earlier release, on the present data.
    pub(super) fn code_of(target: &Moment, present: &Moment) -> Self {
        let mut expectation = Self::of(&target.services, &present.data);
        expectation.data.migrate(target.job, false);
        expectation.with_held_secret(&target.services)
    }

    /// What ran then, on its data. A volume that was added since keeps its own.
    pub(super) fn returned(target: &Moment, present: &Moment, command: &str) -> Self {
        let mut data = present.data.clone();
        let mounted = volumes_of(&target.services);
        mounted.iter().for_each(|volume| data.take(volume, &target.data));
        let existed = target.data.volumes();
        data.allow_all(&target.data, |(volume, _)| existed.contains(volume));
        for volume in present.data.volumes().difference(&existed) {
            let has_sibling = SERVICES.iter().any(|(_, all)| all.contains(volume) && all.len() > 1);
            let kind = if has_sibling { "beside another of its service" } else { "by itself" };
            data.suspect_emptied(
                volume,
                &format!("it was added {kind} after the point of a {command}"),
            );
        }
        data.migrate(target.job, false);
        Self::of(&target.services, &data).with_held_secret(&target.services)
    }

    /// One service has its earlier definition, and perhaps the data that it had then.
    pub(super) fn service_returned(
        name: Name,
        target: &Moment,
        present: &Moment,
        has_data: bool,
    ) -> Self {
        let earlier = &target.services[name];
        let mut services = present.services.clone();
        services.insert(name, earlier.clone());
        let mut data = present.data.clone();
        if has_data {
            earlier.volumes.iter().for_each(|volume| data.take(volume, &target.data));
            // The revision's snapshot may be from after the job.
            data.allow_all(&present.data, |(_, file)| file == SCHEMA);
        }
        Self::of(&services, &data).with_either_secret(&present.services, &target.services)
    }

    /// The file's services on the data of a point. A volume that the point lacks is empty.
    pub(super) fn cloned(point: &Moment, file: &File) -> Self {
        let mut expectation = Self::of(&file.services, &point.data);
        let certain = &volumes_of(&point.services) - &point.removed;
        expectation.data.allow_all(&Data::default(), |(volume, _)| !certain.contains(volume));
        expectation.data.migrate(file.job, false);
        expectation
    }

    /// Fails with the first thing that the user sees, and should not.
    pub(super) fn compare(&self, observation: &Observation) -> Result<(), String> {
        for (name, _) in SERVICES {
            let found = observation.services.get(name).cloned();
            let options = self.services.get(name).map_or(&[None][..], Vec::as_slice);
            if !options.contains(&found) {
                return Err(format!(
                    "the service {name} {}",
                    difference(found.as_ref(), options[0].as_ref())
                ));
            }
        }
        for (place @ (volume, file), found) in &observation.files {
            let Content { values, suspects } = &self.data.0[place];
            if !values.contains(found) {
                let text =
                    |value: &Option<u32>| value.map_or("none".to_owned(), |it| it.to_string());
                let wanted = Vec::from_iter(values.iter().map(text)).join(" or ");
                let is_older =
                    *file == ROW && found.is_some() && values.first().is_some_and(|it| found < it);
                let cause = suspects
                    .get(found)
                    .map(String::as_str)
                    .or(is_older.then_some("that is an older row"));
                let reason = cause.map(|cause| format!(" ({cause})")).unwrap_or_default();
                return Err(format!(
                    "the volume {volume} has the {file} {}, not {wanted}{reason}",
                    text(found)
                ));
            }
        }
        Ok(())
    }
}

fn difference(found: Option<&Instance>, wanted: Option<&Instance>) -> String {
    match (found, wanted) {
        (None, _) => "does not serve".to_owned(),
        (_, None) => "serves, and should not".to_owned(),
        (Some(found), Some(wanted)) if found.code != wanted.code => {
            format!("runs the code {}, not {}", found.code, wanted.code)
        }
        (Some(found), Some(wanted)) if found.secret != wanted.secret => {
            format!("has the secret {:?}, not {:?}", found.secret, wanted.secret)
        }
        (Some(found), Some(wanted)) => {
            format!("mounts {:?}, not {:?}", found.volumes, wanted.volumes)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moment(code: u32, volumes: &[Name]) -> Moment {
        let sql = Instance { code, secret: None, volumes: volumes.iter().copied().collect() };
        let mut moment = Moment { services: [("sql", sql)].into(), ..Moment::default() };
        volumes.iter().for_each(|volume| moment.data.set((volume, ROW), Some(code)));
        moment
    }

    fn seen(moment: &Moment, rows: &[(Name, Option<u32>)]) -> Observation {
        let files = rows.iter().map(|(volume, row)| ((*volume, ROW), *row)).collect();
        Observation { services: moment.services.clone(), files }
    }

    #[test]
    fn a_return_gives_the_earlier_code_and_data_and_keeps_a_later_volume() {
        let (old, new) = (moment(1, &["rows"]), moment(2, &["rows", "index"]));
        let expectation = Expectation::returned(&old, &new, "rollback");
        assert_eq!(
            expectation.compare(&seen(&old, &[("rows", Some(1)), ("index", Some(2))])),
            Ok(())
        );
        for wrong in [
            seen(&new, &[("rows", Some(1))]),
            seen(&old, &[("rows", Some(2))]),
            seen(&old, &[("index", None)]),
            Observation::default(),
        ] {
            assert!(expectation.compare(&wrong).is_err(), "{wrong:?}");
        }
    }
}
