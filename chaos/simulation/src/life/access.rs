//! The route commands, and the comparison of every node's route table with the model in `site`.

use std::collections::BTreeSet;

use super::file::{HOME, HOSTS, PATHS, PORTS, WIKI};
use super::site::{MAIN, Site};
use super::situations::{self, Event};
use super::{Derailed, GRACE, Life};
use crate::checks::Check;
use crate::checks::routes::{Access, Table, Url, compare};
use crate::cluster::{self, within};
use crate::history::{Outcome, history};
use crate::projects::COPY;
use crate::random::{self, chance, pick, try_pick};

/// The host that is added to a clone or a drill.
const COPY_HOST: &str = "copy.test";

/// Waits until all nodes have one of these tables, and says which of them they have.
async fn find_matches(tables: &[Table]) -> Result<Vec<bool>, String> {
    let machines = cluster::machines();
    let matching = async || {
        let outcomes = Vec::from_iter(tables.iter().map(|table| compare(&machines, table)));
        let matches = Vec::from_iter(outcomes.iter().map(Result::is_ok));
        if matches.contains(&true) { Ok(matches) } else { outcomes[0].clone().map(|()| matches) }
    };
    within(GRACE, matching).await
}

impl Life {
    /// The routes are as one of the model's possibilities has them. The model drops the others.
    pub(super) async fn verify_access(&mut self, context: &str) -> Result<(), Derailed> {
        let tables = Vec::from_iter(self.present.sites.iter().map(Site::table));
        let matches = find_matches(&tables).await.map_err(|why| {
            self.violate(Check::AccessAsModelled, &format!("{why}{context}"));
            Derailed
        })?;
        history().hold(Check::AccessAsModelled);
        let sites = std::mem::take(&mut self.present.sites).into_iter().zip(matches);
        self.present.sites = sites.filter_map(|(site, fits)| fits.then_some(site)).collect();
        Ok(())
    }

    /// A command has changed the routes in one of the ways that `outcomes` gives. If that is not certain, it may
    /// also have left them as they were.
    pub(super) async fn expect_routes(
        &mut self,
        event: Event,
        is_certain: bool,
        outcomes: impl Fn(&Site) -> Vec<Site>,
        context: &str,
    ) -> Result<(), Derailed> {
        let before = self.present.sites.clone();
        self.present.sites.retain(|_| !is_certain);
        self.present.sites.extend(before.iter().flat_map(outcomes));
        self.verify_access(context).await?;
        if let Some(before) = before.first().filter(|_| is_certain) {
            let met = situations::met(event, before, self.site());
            history().situations.extend(met);
        }
        Ok(())
    }

    /// One of the possibilities. They differ only in what no client can see yet.
    fn site(&self) -> &Site {
        self.present.sites.first().expect("the model has a possibility")
    }

    pub(super) async fn change_route(&mut self) -> Result<(), Derailed> {
        // The guest needs the consent of the front page.
        let is_free = |url: &Url| !self.file.shares_host || *url != HOME;
        let removable = try_pick(self.site().removable().into_iter().filter(is_free));
        if let Some(url) = removable.filter(|_| chance(0.35)) {
            self.remove_route(url).await?;
        } else if let Some(url) = Some(choose_url()).filter(is_free) {
            self.add_route(url).await?;
        }
        self.expect_no_change("").await
    }

    async fn add_route(&mut self, url: Url) -> Result<(), Derailed> {
        let may_refuse = self.present.sites.iter().any(|it| it.may_refuse_adding(url));
        if !self.route_command(&format!("route add {url} {MAIN} --replace"), may_refuse).await? {
            return Ok(());
        }
        self.expect_routes(Event::Add, true, |site| site.with_route(url), "").await
    }

    async fn remove_route(&mut self, url: Url) -> Result<(), Derailed> {
        let may_refuse = self.present.sites.iter().any(|site| site.may_refuse_removing(url));
        if !self.route_command(&format!("route rm {url}"), may_refuse).await? {
            return Ok(());
        }
        self.expect_routes(Event::Remove, true, |site| vec![site.without_route(url)], "").await
    }

    /// Returns whether it has succeeded.
    async fn route_command(&self, line: &str, may_refuse: bool) -> Result<bool, Derailed> {
        let report = self.command(WIKI, line).attempt().await;
        if may_refuse && report.outcome == Outcome::Refused {
            return Ok(false);
        }
        report.result().map(|()| true).map_err(|why| {
            self.violate(Check::AccessAsModelled, &why);
            Derailed
        })
    }

    /// Follows the advice for seeing a copy in a browser. The new host has the restrictions of one of these sites.
    pub(super) async fn add_route_to_copy(&self, sources: &BTreeSet<Site>, event: Event) {
        let line = format!("route add http://{COPY_HOST} {MAIN}");
        let added = self.command(COPY, &line).attempt().await;
        let outcome = added.result().map_err(|why| format!("{}: the advised {why}", self.step));
        if !history().judge(Check::AdviceWorks, WIKI, outcome) {
            return;
        }
        let url = Url::Http(COPY_HOST, "");
        let mut copies = BTreeSet::new();
        for present in &self.present.sites {
            copies.extend(sources.iter().flat_map(|source| source.copies_with_route(url, present)));
        }
        let outcome = find_matches(&Vec::from_iter(copies.iter().map(table_of_copy))).await;
        let outcome = outcome.map(drop).map_err(|why| format!("{}: {why}", self.step));
        let mut history = history();
        if history.judge(Check::AccessAsModelled, WIKI, outcome) {
            let met = copies.iter().flat_map(|copy| situations::met(event, copy, copy));
            history.situations.extend(met);
        }
    }
}

fn table_of_copy(copy: &Site) -> Table {
    let renamed = |access| match access {
        Access::Service(name, guards) => Access::Service(format!("{COPY}-{name}"), guards),
        other => other,
    };
    let urls = PATHS.into_iter().map(|path| Url::Http(COPY_HOST, path));
    urls.map(|url| (url, copy.access(url).into_iter().map(renamed).collect())).collect()
}

/// Mostly a second host name, which is also what `https enable` adds.
fn choose_url() -> Url {
    match random::within(0..10) {
        0 => Url::Tcp(pick(PORTS)),
        1 | 2 => Url::Http(pick(HOSTS), pick(PATHS)),
        3 | 4 => Url::Http(HOSTS[1], ""),
        _ => Url::Http(HOSTS[2], ""),
    }
}
