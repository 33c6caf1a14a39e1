//! Authenticates incoming connections. One is accepted as a peer's only if its certificate names a
//! node of this cluster.

use std::net::SocketAddr;
use std::sync::{Arc, PoisonError, RwLock};

use flocker_base::{Clock, StoreId, SystemClock};
use quinn::crypto::rustls::HandshakeData;
use quinn::{Incoming, ServerConfig, VarInt};
use tokio::io::AsyncWriteExt as _;

use super::{Accepted, WELCOME};
use crate::config::{EndpointConfig, Lane, RequestLane};
use crate::connection::{CloseCode, Connection, canonical, leaf};
use crate::identity::store_of_certificate;
use crate::join::JoinerConnection;
use crate::refusals::{Refusal, Refusals};
use crate::tls;

/// Checks whoever knocks.
pub(super) struct Authenticator {
    pub(super) store: StoreId,
    pub(super) config: EndpointConfig,
    /// How those are met that connect for requests.
    pub(super) requests: RwLock<Arc<ServerConfig>>,
    pub(super) lane: RequestLane,
    pub(super) refusals: Refusals,
}

impl Authenticator {
    pub(super) async fn admit(&self, incoming: Incoming) -> Option<Accepted> {
        let remote = canonical(incoming.remote_address());
        let lane = Lane::of(incoming.orig_dst_cid().len());
        let handshake = async {
            match lane {
                Lane::Bulk => incoming.accept()?.await,
                Lane::Requests => {
                    let server =
                        self.requests.read().unwrap_or_else(PoisonError::into_inner).clone();
                    let connecting = {
                        // quinn starts the connection's task on the current runtime.
                        let _entered = self.lane.runtime.enter();
                        incoming.accept_with(server)?
                    };
                    connecting.await
                }
            }
        };
        let quic = match tokio::time::timeout(self.config.handshake_timeout, handshake).await {
            Ok(Ok(quic)) => quic,
            Ok(Err(e)) => {
                let kind = match e {
                    quinn::ConnectionError::TransportError(_) => Refusal::Handshake,
                    _ => Refusal::Unfinished,
                };
                self.refuse(remote, kind, &format!("the handshake failed: {e}"));
                return None;
            }
            Err(_elapsed) => {
                self.refuse(remote, Refusal::Unfinished, "the handshake timed out");
                return None;
            }
        };
        let alpn = quic
            .handshake_data()
            .and_then(|data| data.downcast::<HandshakeData>().ok())
            .and_then(|data| data.protocol);
        if self.config.admit_joiners && alpn.as_deref() == Some(tls::JOIN_ALPN) {
            return Some(Accepted::Joiner(JoinerConnection::accepted(quic)));
        }
        match self.identify(&quic) {
            Ok(peer) => self.welcome(quic, (peer, lane), remote).await,
            Err((kind, reason)) => {
                quic.close(CloseCode::NotAMember.into(), reason.as_bytes());
                self.refuse(remote, kind, reason);
                None
            }
        }
    }

    /// Whose certificate it is. TLS has checked its signature and dates already.
    fn identify(&self, quic: &quinn::Connection) -> Result<StoreId, (Refusal, &'static str)> {
        let Some(leaf) = leaf(quic) else {
            return Err((Refusal::NoCertificate, "it has no certificate from this cluster"));
        };
        match store_of_certificate(&leaf) {
            None => Err((Refusal::NoIdentity, "its certificate does not identify a node")),
            Some(store) if store == self.store => Err((
                Refusal::Myself,
                "it presented this node's own identity: was its disk copied from this node?",
            )),
            Some(store) => Ok(store),
        }
    }

    /// Opens the bounds that hold for strangers, and says so to the peer.
    async fn welcome(
        &self,
        quic: quinn::Connection,
        (peer, lane): (StoreId, Lane),
        remote: SocketAddr,
    ) -> Option<Accepted> {
        quic.set_receive_window(VarInt::from_u32(self.config.window(lane)));
        quic.set_max_concurrent_bi_streams(VarInt::from_u32(self.config.max_streams));
        quic.set_max_concurrent_uni_streams(VarInt::from_u32(self.config.max_streams));
        let welcome = async {
            let mut stream = quic.open_uni().await.ok()?;
            stream.write_all(&[WELCOME]).await.ok()?;
            stream.shutdown().await.ok()
        };
        match tokio::time::timeout(self.config.handshake_timeout, welcome).await {
            Ok(Some(())) => {
                let window = self.config.send_window;
                Some(Accepted::Peer(Connection::new(quic, peer, false, lane, window)))
            }
            Ok(None) | Err(_) => {
                self.refuse(remote, Refusal::Unfinished, "it disconnected before it was accepted");
                None
            }
        }
    }

    pub(super) fn refuse(&self, remote: SocketAddr, kind: Refusal, reason: &str) {
        self.refusals.log(SystemClock.boot(), remote, kind, reason);
    }
}
