//! Connections to an agent's HTTPS listener.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, ClientConfig};

use crate::Duplex;
use crate::error::{ApiError, ErrorCode};

/// The time for the TCP connection and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);

/// An agent's HTTPS listener, and how it is verified.
#[derive(Clone, Debug)]
pub struct TlsEndpoint {
    host: String,
    port: u16,
    server_name: String,
    config: Arc<ClientConfig>,
}

impl TlsEndpoint {
    /// A node of the cluster whose certificate authority has this SHA-256.
    ///
    /// # Errors
    /// If TLS cannot be set up.
    pub fn of_cluster(host: &str, port: u16, fingerprint: [u8; 32]) -> Result<Self, ApiError> {
        let config = flocker_quic::https::client(fingerprint);
        let config = config.map_err(|error| ApiError::internal(error.to_string()))?;
        let server_name = flocker_quic::https::SERVER_NAME.to_owned();
        Ok(Self { server_name, ..Self::with_config(host, port, config) })
    }

    /// A listener whose certificate these settings accept for its host.
    #[must_use]
    pub fn with_config(host: &str, port: u16, config: Arc<ClientConfig>) -> Self {
        Self { host: host.to_owned(), port, server_name: host.to_owned(), config }
    }

    /// Nothing is sent before the certificate is verified. `shown` names the listener in errors.
    pub(super) async fn connect(&self, shown: &str) -> Result<Box<dyn Duplex>, ApiError> {
        let connecting = async {
            let name = ServerName::try_from(self.server_name.clone()).map_err(io::Error::other)?;
            let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
            crate::socket::tune(&stream);
            TlsConnector::from(Arc::clone(&self.config)).connect(name, stream).await
        };
        let connected = timeout(CONNECT_TIMEOUT, connecting).await;
        let error = match connected.unwrap_or_else(|late| Err(late.into())) {
            Ok(stream) => return Ok(Box::new(stream)),
            Err(error) => error,
        };
        Err(match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            Some(why) => {
                let why = match why {
                    rustls::Error::General(text) => text.clone(),
                    other => other.to_string(),
                };
                ApiError::new(ErrorCode::NotPermitted, format!("cannot verify {shown}: {why}"))
                    .hint("the token was not sent; check the address and the token")
            }
            None => ApiError::new(ErrorCode::NoAgent, format!("cannot reach {shown}: {error}"))
                .hint("check the address and the firewall; 'flocker api enable' opens the port"),
        })
    }
}
