//! Runs a coordinator's commands on a node or on the client's machine: for Docker, directories and archives.
//! On the client's machine it touches only what the user's command refers to.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter};
use std::path::PathBuf;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Clock as _, Name, SystemClock};
use flocker_engine::docker::images::LocalImages;
use flocker_engine::docker::inventory::Daemon;
use flocker_manifest::project::Project;
use flocker_model::ImagePin;
use flocker_replicate::transfer::{Scanner, Totals, measure, send_tar, write_tar};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};

use crate::compose::{self, Stopped, Survey, set_aside};
use crate::link::{Link, on_thread};
use crate::messages::{Command, MachineCommand, Place, Query, Written};
use crate::reply::Outcome;
use crate::{docker_volume, new_path, of_docker, of_transfer};

const ARCHIVE_BUFFER: usize = 256 * 1024;

/// What the user has allowed on the client's machine.
#[derive(Default)]
pub struct Grant {
    pub readable: Vec<Place>,
    pub writable: Option<Place>,
    /// The Compose project whose volumes and bind mounts may be read.
    pub project: Option<Query>,
    /// What [`Place::Archive`] stands for.
    pub archive: Option<File>,
}

impl Grant {
    /// What a deployment involves: its writable relative paths, and its Compose project.
    pub fn for_project(project: &Project) -> Self {
        let keys = project.deployment.volumes.iter().map(|draft| &draft.name);
        let query = compose::query(project, keys);
        Self { readable: compose::local_paths(project), project: Some(query), ..Self::default() }
    }
}

pub struct Machine {
    /// The socket of its Docker. It is looked for only when it is needed.
    socket: Shared<BoxFuture<'static, Option<PathBuf>>>,
    /// `None` on a node, where everything is allowed.
    grant: Option<Grant>,
    /// Where a node records the projects that it has stopped.
    journals: Option<PathBuf>,
    scanners: HashMap<usize, Scanner>,
    /// The ids of the images that the surveyed project runs.
    image_ids: Vec<String>,
    stopped: Option<(Name, Stopped)>,
    is_handed_over: bool,
}

impl Machine {
    pub fn of_node(socket: Option<PathBuf>, journals: PathBuf) -> Self {
        let client = Self::of_client(std::future::ready(socket).boxed(), Grant::default());
        Self { grant: None, journals: Some(journals), ..client }
    }

    pub fn of_client(socket: BoxFuture<'static, Option<PathBuf>>, grant: Grant) -> Self {
        Self {
            socket: socket.shared(),
            grant: Some(grant),
            journals: None,
            scanners: HashMap::new(),
            image_ids: Vec::new(),
            stopped: None,
            is_handed_over: false,
        }
    }

    /// Runs commands until the link closes.
    pub async fn serve(mut self, mut link: Link) -> Result<(), ApiError> {
        while let Some(command) = link.next_command().await {
            let reply = match command {
                Command::Machine(command) => Box::pin(self.run(&mut link, command)).await,
                Command::Volume(_) | Command::Backup(_) => {
                    Err(ApiError::internal("this machine has no volumes"))
                }
            };
            link.answer(reply).await;
        }
        self.close().await
    }

    /// Restarts a project that was stopped and not handed over.
    pub async fn close(mut self) -> Result<(), ApiError> {
        if self.is_handed_over { Ok(()) } else { self.restart().await }
    }

    pub async fn run(&mut self, link: &mut Link, command: MachineCommand) -> Outcome {
        self.check(&command)?;
        let has_docker = async || self.socket.clone().await.is_some();
        match command {
            MachineCommand::Identify(reply) if !has_docker().await => reply.encode(None),
            MachineCommand::Survey(_, reply) if !has_docker().await => reply.encode(None),
            MachineCommand::Identify(reply) => {
                reply.encode(Some(self.docker().await?.identity().await.map_err(of_docker)?))
            }
            MachineCommand::Survey(query, reply) => reply.encode(Some(self.survey(&query).await?)),
            MachineCommand::Measure { place, is_idle, reply } => {
                reply.encode(link.unless_cancelled(self.measure(&place, is_idle)).await?)
            }
            MachineCommand::Send { number, place, is_last, reply } => {
                reply.encode(self.send(link, number, &place, is_last).await?)
            }
            MachineCommand::Receive { place, name, reply } => {
                reply.encode(self.receive(link, place, name).await?)
            }
            MachineCommand::Stop(project, reply) => reply.encode(self.stop(project).await?),
            MachineCommand::HandOver(reply) => {
                if let Some((project, _)) = &self.stopped {
                    Stopped::verify(&self.docker().await?, project).await?;
                }
                self.forget()?;
                self.is_handed_over = true;
                reply.encode(())
            }
            MachineCommand::Restart(reply) => reply.encode(self.restart().await?),
            MachineCommand::SetAside { place, relative, reply } => {
                let path = self.directory(&place).await?;
                let moving = on_thread(move || set_aside::rename(&path, relative.as_deref()));
                reply.encode(moving.await??)
            }
            MachineCommand::TagImage { id, image, reply } => {
                let pin = ImagePin { id, ..ImagePin::default() };
                let tagged = self.images().await?.tag(&pin.id, &pin.name(&image)).await;
                tagged.map_err(|why| ApiError::internal(format!("cannot tag {image}: {why}")))?;
                reply.encode(())
            }
            MachineCommand::SendImage { id, image, reply } => {
                let name = ImagePin { id, ..ImagePin::default() }.name(&image);
                reply.encode(crate::image::send(&self.images().await?, &name, link).await?)
            }
            MachineCommand::ReceiveImage(reply) => {
                reply.encode(crate::image::receive(&self.images().await?, link).await?)
            }
        }
    }

    fn check(&self, command: &MachineCommand) -> Result<(), ApiError> {
        let Some(grant) = &self.grant else { return Ok(()) };
        let granted = grant.project.as_ref();
        let is_allowed = match command {
            MachineCommand::Measure { place, .. } | MachineCommand::Send { place, .. } => {
                grant.readable.contains(place)
            }
            MachineCommand::SetAside { place, .. } => {
                granted.is_some() && grant.readable.contains(place)
            }
            MachineCommand::Receive { place, .. } => grant.writable.as_ref() == Some(place),
            MachineCommand::Survey(query, _) => granted.is_some_and(|granted| {
                granted.project == query.project && granted.names.is_superset(&query.names)
            }),
            MachineCommand::Stop(project, _) => {
                granted.is_some_and(|granted| granted.project == *project)
            }
            MachineCommand::TagImage { id, .. } | MachineCommand::SendImage { id, .. } => {
                self.image_ids.contains(id)
            }
            MachineCommand::ReceiveImage(_) => false,
            MachineCommand::Identify(_)
            | MachineCommand::HandOver(_)
            | MachineCommand::Restart(_) => true,
        };
        let text =
            "the agent asked for something on this machine that the command does not involve";
        if is_allowed { Ok(()) } else { Err(ApiError::new(ErrorCode::NotPermitted, text)) }
    }

    async fn images(&self) -> Result<LocalImages, ApiError> {
        let socket = self.socket.clone().await;
        socket.map(LocalImages).ok_or_else(|| ApiError::not_found("the machine has no Docker"))
    }

    async fn docker(&self) -> Result<Daemon, ApiError> {
        Daemon::connect(&self.images().await?.0).await.map_err(of_docker)
    }

    async fn survey(&mut self, query: &Query) -> Result<Survey, ApiError> {
        let mut survey = compose::survey(&self.docker().await?, query).await?;
        if let Some(grant) = &mut self.grant {
            let mounts = survey.containers.iter().flat_map(|container| &container.mounts);
            let volumes = survey.volumes.iter().map(|volume| volume.name.clone());
            grant.readable.extend(mounts.map(compose::place_of));
            grant.readable.extend(volumes.map(Place::DockerVolume));
            // The cluster has no business with unrelated containers on this machine.
            let is_rival =
                |other: &_| grant.readable.iter().any(|own| compose::writes_to(other, own));
            survey.others.retain(|other| {
                is_rival(other) || compose::is_neighbour(other, &survey.containers)
            });
            self.image_ids.extend(survey.containers.iter().map(|own| own.image_id.clone()));
        }
        Ok(survey)
    }

    async fn directory(&self, place: &Place) -> Result<PathBuf, ApiError> {
        match place {
            Place::Path(path) => Ok(path.clone()),
            Place::DockerVolume(name) => {
                docker_volume::directory(&self.docker().await?, name).await
            }
            Place::Archive => Err(no_archive()),
        }
    }

    fn archive(&mut self) -> Result<File, ApiError> {
        self.grant.as_mut().and_then(|grant| grant.archive.take()).ok_or_else(no_archive)
    }

    async fn measure(&self, place: &Place, is_idle: bool) -> Result<Totals, ApiError> {
        match place {
            Place::Archive => return Ok(Totals::default()),
            Place::DockerVolume(name) if is_idle => {
                docker_volume::require_idle(&self.docker().await?, name, false).await?;
            }
            Place::DockerVolume(_) | Place::Path(_) => {}
        }
        let path = self.directory(place).await?;
        set_aside::require_in_place(place, &path)?;
        on_thread(move || measure(&path)).await?.map_err(|error| of_transfer(&error))
    }

    async fn send(
        &mut self,
        link: &mut Link,
        number: usize,
        place: &Place,
        is_last: bool,
    ) -> Result<Totals, ApiError> {
        if *place == Place::Archive {
            let mut input = BufReader::with_capacity(ARCHIVE_BUFFER, self.archive()?);
            let sent = link.send_stream(move |out| send_tar(&mut input, out)).await?;
            return sent.map_err(|error| of_transfer(&error));
        }
        let mut scanner = match self.scanners.remove(&number) {
            Some(scanner) => scanner,
            None => Scanner::new(self.directory(place).await?),
        };
        let pass = move |out: &mut dyn io::Write| {
            scanner.send(out, SystemClock.wall(), is_last).map(|totals| (totals, scanner))
        };
        let (totals, scanner) =
            link.send_stream(pass).await?.map_err(|error| of_transfer(&error))?;
        self.scanners.insert(number, scanner);
        Ok(totals)
    }

    async fn receive(
        &mut self,
        link: &mut Link,
        place: Place,
        name: Name,
    ) -> Result<Written, ApiError> {
        let totals = match place {
            Place::DockerVolume(volume) => {
                return docker_volume::replace(&self.docker().await?, &volume, link).await;
            }
            Place::Archive => {
                let mut out = BufWriter::with_capacity(ARCHIVE_BUFFER, self.archive()?);
                link.receive_stream(move |input| write_tar(input, name.as_str(), &mut out)).await?
            }
            Place::Path(path) => return new_path::receive(path, link).await,
        };
        Ok(Written { totals: totals.map_err(|error| of_transfer(&error))?, kept: None })
    }

    async fn stop(&mut self, project: Name) -> Result<Stopped, ApiError> {
        let docker = self.docker().await?;
        let stopped = Stopped::plan(&docker, &project).await?;
        if let Some(journals) = &self.journals {
            let (stopped, journal) = (stopped.clone(), journals.join(project.as_str()));
            on_thread(move || stopped.save(&journal)).await??;
        }
        self.stopped = Some((project, stopped.clone()));
        stopped.stop(&docker).await.map(|()| stopped)
    }

    async fn restart(&mut self) -> Result<(), ApiError> {
        let Some((_, stopped)) = &self.stopped else { return Ok(()) };
        let restarted = stopped.restart(&self.docker().await?).await;
        let forgotten = self.forget();
        self.stopped = None;
        restarted.and(forgotten)
    }

    /// Removes the journal, so that no later agent restarts the project.
    fn forget(&self) -> Result<(), ApiError> {
        let (Some(journals), Some((project, _))) = (&self.journals, &self.stopped) else {
            return Ok(());
        };
        let journal = journals.join(project.as_str());
        match std::fs::remove_file(&journal).and_then(|()| File::open(journals)?.sync_all()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(ApiError::internal(format!("cannot remove {}: {error}", journal.display())))
            }
            _ => Ok(()),
        }
    }
}

fn no_archive() -> ApiError {
    ApiError::internal("no archive is open on this machine")
}
