//! Gives admission control and the join server their view of the map and the address book: members,
//! tokens and new nodes. It makes no admission decisions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{BootTime, Clock, Name, StoreId, TokenId};
use flocker_gossip::addresses::AddressBookStore;
use flocker_gossip::control::Admission;
use flocker_gossip::identity::NodeIdentity;
use flocker_gossip::join::{
    Admitted, BlockedTokens, KnownNode, RedeemError, Redemptions, Roster, TokenSource,
};
use flocker_gossip::map::{Edit, Map, TokenChange};
use flocker_gossip::model::TokenSpec;
use flocker_gossip::store::StateDb;

use super::address::Advertised;
use super::removed::Refused;
use super::setup::Setup;

/// A new node gets the map in parts, and may lack some for this long.
const FIRST_SYNC: Duration = Duration::from_secs(30);

/// The map and the address book as admission and joining see them.
pub(crate) struct MeshRecords {
    me: StoreId,
    /// Whether the authority is outside the cluster.
    outside: bool,
    advertised: Advertised,
    /// The members that it was told of, if it has just joined. The first has admitted it.
    introduced: Vec<StoreId>,
    started: BootTime,
    map: Map,
    book: AddressBookStore,
    redemptions: Redemptions,
    clock: Arc<dyn Clock>,
    refused: Refused,
}

impl MeshRecords {
    pub(crate) fn of(
        setup: &Setup,
        db: &StateDb,
        node: &NodeIdentity,
        map: &Map,
        book: &AddressBookStore,
        introduced: Vec<StoreId>,
    ) -> Self {
        Self {
            me: db.store_id(),
            outside: node.authority().is_outside(),
            advertised: setup.advertised,
            introduced,
            started: setup.clock.boot(),
            map: map.clone(),
            book: book.clone(),
            redemptions: Redemptions::new(db.database()),
            clock: Arc::clone(&setup.clock),
            refused: Refused::default(),
        }
    }

    pub(crate) fn standing(self: &Arc<Self>, blocked: BlockedTokens) -> AdmissionState {
        AdmissionState {
            redemptions: self.redemptions.clone(),
            blocked,
            admission: Arc::<Self>::clone(self),
            refused: self.refused.clone(),
        }
    }
}

impl Admission for MeshRecords {
    fn is_removed(&self, store: StoreId) -> bool {
        self.map.view().node(&store).is_some_and(|n| n.spec.removed)
    }

    fn refused_by(&self, peer: StoreId) {
        self.refused.hear(peer);
    }

    /// A node that knows nobody yet believes those that it was told of when it joined.
    fn is_stranger(&self, store: StoreId) -> bool {
        let view = self.map.view();
        let age = self.clock.boot().saturating_since(self.started);
        if awaits_map(&self.introduced, age, store, |node| view.node(&node).is_some()) {
            return true;
        }
        if !self.outside {
            return false;
        }
        let knows_others = view.nodes().any(|node| node.spec.store != self.me);
        let told = || !self.book.control().addresses(store).is_empty();
        view.node(&store).is_none() && (knows_others || !told())
    }
}

/// Until a new node has the map, it cannot tell whether a peer that gossip names was removed.
fn awaits_map(
    introduced: &[StoreId],
    age: Duration,
    peer: StoreId,
    is_listed: impl Fn(StoreId) -> bool,
) -> bool {
    introduced.first().is_some_and(|sponsor| age < FIRST_SYNC || !is_listed(*sponsor))
        && !introduced.contains(&peer)
        && !is_listed(peer)
}

impl TokenSource for MeshRecords {
    fn find(&self, id: TokenId) -> Option<TokenSpec> {
        self.map.view().token(&id).map(|t| t.spec.clone())
    }

    fn redeem(&self, token: TokenId, key: [u8; 32]) -> Result<u32, RedeemError> {
        let left = self.redemptions.redeem(token, key)?;
        // The count here decides; what the map says of it is for people.
        let told = TokenChange::UsesLeft { left, at: self.clock.wall() };
        if let Err(error) = self.map.edit([Edit::ChangeToken(token, told)]) {
            tracing::warn!(%token, %error, "cannot publish the token's remaining uses");
        }
        Ok(left)
    }
}

impl Roster for MeshRecords {
    fn name_holder(&self, name: &Name) -> Option<StoreId> {
        let view = self.map.view();
        view.node_named(name).filter(|n| !n.spec.removed).map(|n| n.spec.store)
    }

    fn is_removed(&self, store: StoreId) -> bool {
        Admission::is_removed(self, store)
    }

    fn name_of(&self, store: StoreId) -> Option<Name> {
        self.map.view().node(&store).map(|n| n.spec.name.clone())
    }

    fn whereabouts(&self, store: StoreId) -> Vec<SocketAddr> {
        self.book.control().addresses(store)
    }

    fn known(&self) -> Vec<KnownNode> {
        let me = KnownNode {
            store: self.me,
            control: self.advertised.controls(),
            data: self.advertised.datas(),
        };
        let others = self
            .book
            .known()
            .into_iter()
            .filter(|node| node.store != self.me && !Admission::is_removed(self, node.store));
        std::iter::once(me).chain(others).collect()
    }

    fn admit(&self, admitted: &Admitted) -> Result<(), String> {
        if self.outside && self.map.view().node(&admitted.node.store).is_some() {
            // Its certificate is there for all to see: whoever shows it and a token may be another.
            return Ok(());
        }
        let edit = Edit::AdmitNode(admitted.node.clone());
        self.map.edit(vec![edit]).map_err(|e| e.to_string())?;
        self.book
            .learn(admitted.node.store, &[admitted.control], &[admitted.data])
            .map(drop)
            .map_err(|e| e.to_string())
    }
}

/// What is kept of who may be of the cluster.
pub struct AdmissionState {
    pub redemptions: Redemptions,
    pub blocked: BlockedTokens,
    pub admission: Arc<dyn Admission>,
    pub refused: Refused,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_node_talks_only_to_introduced_peers_until_it_has_the_map() {
        let [sponsor, member, removed] = [1, 2, 3].map(|id| StoreId::from_bytes([id; 16]));
        let introduced = [sponsor, member];
        let (new, old) = (Duration::ZERO, FIRST_SYNC);
        assert!(awaits_map(&introduced, old, removed, |_| false));
        assert!(!awaits_map(&introduced, new, member, |_| false));
        assert!(
            awaits_map(&introduced, new, removed, |node| node == sponsor),
            "it has only a part"
        );
        assert!(!awaits_map(&introduced, old, removed, |node| node == sponsor));
        assert!(!awaits_map(&[], new, member, |_| false), "it has not just joined");
    }
}
