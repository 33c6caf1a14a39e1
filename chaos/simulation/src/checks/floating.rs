//! The machines' interfaces, and the check that one machine at a time has the floating address.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use flocker::agent::Interfaces;
use flocker_base::BootTime;
use flocker_simulator::now;

use super::Check;
use crate::cluster::{self, machines, query, within};
use crate::history::history;
use crate::machine::Machine;

pub(crate) const ADD: &str = "address add 192.0.2.100";
const TAKEOVER_LIMIT: Duration = Duration::from_secs(10);

/// The address stays until its deadline even if the agent dies, which is the worst that a real guard does.
pub(crate) struct Guard(pub(crate) &'static Machine);

#[async_trait]
impl Interfaces for Guard {
    fn choose(&self, _: IpAddr, _: Option<&str>, _: bool) -> io::Result<String> {
        Ok("eth0".to_owned())
    }

    async fn hold(&self, _: IpAddr, _: &str, deadline: BootTime) -> io::Result<()> {
        let had_it = self.0.has_address();
        self.0.state().address_until = deadline;
        let holders = holders();
        let mut history = history();
        if !had_it {
            history.note("", &format!("{} takes the floating address", self.0.name));
        }
        // Nodes that were declared gone may live on as a cluster of their own.
        let is_member =
            |machine: &&Machine| machine.has_address() && !history.is_gone(machine.index, now());
        if machines().into_iter().filter(is_member).count() > 1 {
            history.violate(Check::OneAddressHolder, "", format!("{holders:?} have the address"));
        } else if !had_it && holders.len() > 1 {
            history.excuse(Check::OneAddressHolder);
        } else if !had_it {
            history.hold(Check::OneAddressHolder);
        }
        Ok(())
    }

    async fn remove(&self, _: IpAddr) -> io::Result<()> {
        self.0.state().address_until = BootTime::ZERO;
        Ok(())
    }
}

fn holders() -> Vec<&'static str> {
    let all = machines().into_iter().filter(|machine| machine.has_address());
    all.map(|machine| machine.name.as_str()).collect()
}

/// In a cluster without problems, the machine that status names has the address.
pub(crate) async fn is_settled() -> Result<(), String> {
    let is_as_shown = async || {
        let list = query(cluster::first(), "address ls").await;
        let rows = list["addresses"].as_array().ok_or("the addresses are not listed")?;
        let shown = Vec::from_iter(rows.iter().map(|row| row["node"].as_str().unwrap_or("none")));
        let is_true = shown == holders() && rows.iter().all(|row| row["problem"].is_null());
        is_true.then_some(()).ok_or(format!("{:?} have the address: {list}", holders()))
    };
    within(TAKEOVER_LIMIT, is_as_shown).await
}

/// Some machine soon has the address.
pub(crate) async fn verify_takeover() {
    let is_held = async || holders().pop().ok_or("the address did not fail over".to_owned());
    let outcome = within(TAKEOVER_LIMIT, is_held).await.map(drop);
    history().judge(Check::FailoverAsPromised, "", outcome);
}
