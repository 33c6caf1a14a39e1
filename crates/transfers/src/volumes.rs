//! `volume import` and `volume export`, between any node's volume and any machine's files.

use flocker_agent::catalog::browse::find;
use flocker_agent::context::lookup::{find_volume, require_member};
use flocker_agent::context::master_loss::MasterWatch;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_protocol::messages::{
    Import, Location, MachineCommand, Mode, Place, Transferred, VolumeCommand, Written,
};
use flocker_protocol::with_hint;
use flocker_replicate::transfer::Totals;

use crate::{
    ANSWER_TIMEOUT, CLIENT, Coordinator, Site, WORK_TIMEOUT, ask_node, master, shortcomings, unless,
};

const REPEAT: &str = "repeat the command";

impl Coordinator {
    /// Finds the machine of a location. The agent acts for a client on its own machine: it has root's rights.
    async fn locate(&mut self, location: &Location) -> Result<(Site, String), ApiError> {
        let site = match (&location.node, &location.place) {
            (None, Place::Archive | Place::Path(_)) => {
                return Ok((Site::Client, location.place.to_string()));
            }
            (None, Place::DockerVolume(_)) => {
                let theirs =
                    self.links[CLIENT].ask(MachineCommand::Identify, ANSWER_TIMEOUT).await?;
                let own =
                    ask_node(&self.cx, self.cx.me, MachineCommand::Identify).await.ok().flatten();
                if theirs.is_none() || theirs == own {
                    Site::Node(self.cx.me)
                } else {
                    Site::Client
                }
            }
            (Some(name), Place::DockerVolume(_)) => Site::Node(self.node_named(name.as_str())?),
            (Some(_), _) => {
                return Err(ApiError::new(
                    ErrorCode::Usage,
                    "only a Docker volume can be on a node",
                ));
            }
        };
        Ok((site, format!("{} on {}", location.place, self.name_of(site))))
    }

    pub fn node_named(&self, name: &str) -> Result<flocker_base::StoreId, ApiError> {
        let view = self.cx.map_view();
        let node = Name::new(name).ok().and_then(|name| Some(view.node_named(&name)?.spec.store));
        let own = (name == self.cx.name.as_str()).then_some(self.cx.me);
        own.or(node).ok_or_else(|| {
            ApiError::not_found(format!("there is no node {name}"))
                .hint("list them: flocker node ls")
        })
    }

    pub async fn import(
        &mut self,
        volume: &Name,
        member: Option<Name>,
        from: Location,
        restart: bool,
    ) -> Result<Transferred, ApiError> {
        let listed = find_volume(&self.cx, volume)?;
        let (id, (site, shown)) = (listed.spec.id, self.locate(&from).await?);
        let source = self.open(site).await?;
        let masters = MasterWatch::new(&self.cx, vec![id]);
        let target = self.open(Site::Node(master(&self.cx, id)?)).await?;
        let received = unless(self.abandoned.clone(), async {
            let measure =
                |reply| MachineCommand::Measure { place: from.place.clone(), is_idle: true, reply };
            let Totals { bytes, .. } = self.links[source].ask(measure, WORK_TIMEOUT).await?;
            let mode = Mode::Replace { member: member.clone(), restart };
            let import = Import { volume: id, mode, bytes, pool_bytes: bytes, takes_turn: true };
            let open = |reply| VolumeCommand::Open(import, reply);
            self.links[target].ask(open, WORK_TIMEOUT).await?;
            let send =
                |reply| MachineCommand::Send { number: 0, place: from.place, is_last: true, reply };
            let receive = |reply| VolumeCommand::Receive(String::new(), reply);
            self.relay((source, send), (target, receive), ("importing", 0, bytes)).await
        });
        let (sent, written) = match received.await {
            Ok(totals) => totals,
            Err(error) => {
                // If the master is out of reach, it cleans up by itself.
                drop(self.links[target].ask(VolumeCommand::Abort, WORK_TIMEOUT).await);
                let error = masters.advise(&self.cx, error, REPEAT).await;
                return Err(with_hint(error, "nothing was imported"));
            }
        };
        let kept = match self.links[target].ask(VolumeCommand::Commit, WORK_TIMEOUT).await {
            Ok(kept) => kept,
            Err(error) => return Err(masters.advise(&self.cx, error, REPEAT).await),
        };
        self.user.warn(shortcomings(&shown, sent, written)).await;
        let (volume, Totals { files, bytes, .. }) = (listed.spec.name.clone(), written);
        Ok(Transferred { volume, member, place: shown, files, bytes, head: None, kept })
    }

    pub async fn export(
        &mut self,
        volume: &Name,
        member: Option<Name>,
        snapshot: Option<String>,
        to: Location,
    ) -> Result<Transferred, ApiError> {
        let (cx, listed) = (self.cx.clone(), find_volume(&self.cx, volume)?);
        let (id, volume) = (listed.spec.id, listed.spec.name.clone());
        // A removed node's map may still name it as the master, but it can take no snapshot.
        let current_master = require_member(&cx).and_then(|()| master(&cx, id));
        let (holder, chosen) = match (current_master, &snapshot) {
            (Ok(master), None) => (master, None),
            (master, _) => {
                let found =
                    Box::pin(find(&cx, &volume, snapshot.as_deref().unwrap_or("newest"))).await?;
                self.user.warn(found.timing.warning).await;
                let (nodes, info) = (found.snapshot.nodes, found.snapshot.info);
                let live = nodes.into_iter().filter(|node| cx.is_live(*node));
                let holder = live.min_by_key(|node| *node != cx.me).ok_or_else(|| {
                    ApiError::new(ErrorCode::CannotPlace, "no live node has the snapshot")
                })?;
                let stale =
                    format!("volume {volume} has no master, so its latest writes may be missing");
                self.user.warn((master.is_err() && snapshot.is_none()).then_some(stale)).await;
                (holder, Some(info))
            }
        };
        if let (Some(service), Place::DockerVolume(_), None) =
            (cx.active_with(id).first(), &to.place, &snapshot)
        {
            let name = &service.name;
            self.user.warn([format!("{name} is running: its later writes are not exported")]).await;
        }
        let (site, shown) = self.locate(&to).await?;
        let (source, target) = (self.open(Site::Node(holder)).await?, self.open(site).await?);
        let (snapshot, name) =
            (chosen.as_ref().map(|info| info.guid), member.as_ref().unwrap_or(&volume));
        let send =
            |reply| VolumeCommand::Export { volume: id, member: member.clone(), snapshot, reply };
        let receive =
            |reply| MachineCommand::Receive { place: to.place, name: name.clone(), reply };
        let abandoned = self.abandoned.clone();
        let relaying = self.relay((source, send), (target, receive), ("exporting", 0, 0));
        let (head, Written { totals, kept }) = unless(abandoned, relaying).await?;
        self.user.warn(shortcomings(&shown, Totals::default(), totals)).await;
        let (head, Totals { files, bytes, .. }) = (head.or(chosen.map(|info| info.head)), totals);
        Ok(Transferred { volume, member, place: shown, files, bytes, head, kept })
    }
}
