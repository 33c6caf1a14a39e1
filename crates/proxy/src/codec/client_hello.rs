//! Reads the server name from a TLS ClientHello. Nothing is answered or decrypted.

use std::io;

use bytes::{Bytes, BytesMut};
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The most that a first message may be, in bytes. Large keys and tickets make some kilobytes.
const MAX_BYTES: usize = 64 * 1024;
/// "I know nobody of that name": a fatal alert, RFC 6066, section 3.
pub(crate) const UNKNOWN_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// What a client said first.
#[derive(Debug)]
pub(crate) struct Hello {
    /// All that was read.
    pub(crate) bytes: Bytes,
    /// The name that it asks for.
    pub(crate) name: Option<String>,
}

/// Why there is none.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HelloError {
    #[error("the client disconnected before completing its TLS hello: {0}")]
    Gone(#[from] io::Error),
    #[error("its TLS hello is longer than {MAX_BYTES} bytes")]
    TooLong,
    #[error("it sent no TLS hello: {why}")]
    Malformed { why: rustls::Error, alert: Vec<u8> },
}

impl Hello {
    /// For messages.
    pub(crate) fn shown(&self) -> String {
        match &self.name {
            Some(name) => format!("'{name}'"),
            None => "a client without a server name (SNI)".to_owned(),
        }
    }
}

impl HelloError {
    /// What the client is told.
    pub(crate) fn alert(self) -> Vec<u8> {
        match self {
            Self::Malformed { alert, .. } => alert,
            Self::Gone(_) | Self::TooLong => Vec::new(),
        }
    }
}

/// Reads until the message is whole. Not cancel safe: what was read is lost.
pub(crate) async fn read(client: &mut (impl AsyncRead + Unpin)) -> Result<Hello, HelloError> {
    let mut acceptor = Acceptor::default();
    let mut bytes = BytesMut::new();
    loop {
        let known = bytes.len();
        if client.read_buf(&mut bytes).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        if bytes.len() > MAX_BYTES {
            return Err(HelloError::TooLong);
        }
        let mut new = &bytes[known..];
        while !new.is_empty() && acceptor.read_tls(&mut new)? > 0 {}
        match acceptor.accept() {
            Ok(Some(accepted)) => {
                let name = accepted.client_hello().server_name().map(str::to_owned);
                return Ok(Hello { bytes: bytes.freeze(), name });
            }
            Ok(None) => {}
            Err((why, mut said)) => {
                let mut alert = Vec::new();
                said.write_all(&mut alert)?;
                return Err(HelloError::Malformed { why, alert });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::Arc;
    use std::task::{Context, Poll};

    use rustls::pki_types::ServerName;
    use rustls::{ClientConfig, ClientConnection, RootCertStore};
    use tokio::io::ReadBuf;

    use super::*;

    fn said(name: &str) -> Vec<u8> {
        let provider = Arc::new(flocker_base::tls::provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let name = ServerName::try_from(name.to_owned()).expect("a name");
        let mut client = ClientConnection::new(Arc::new(config), name).expect("a client");
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).expect("a hello");
        bytes
    }

    #[tokio::test]
    async fn the_name_is_found_in_any_number_of_pieces() {
        for (name, found) in [("shop.example.com", Some("shop.example.com")), ("10.0.0.1", None)] {
            let said = said(name);
            let hello = read(&mut &said[..]).await.expect("a hello");
            assert_eq!((hello.name.as_deref(), &hello.bytes[..]), (found, &said[..]));
            let mut pieces = Pieces(&said);
            let hello = read(&mut pieces).await.expect("a hello");
            assert_eq!((hello.name.as_deref(), &hello.bytes[..]), (found, &said[..]));
        }
    }

    /// These bytes, one at a time.
    struct Pieces<'a>(&'a [u8]);

    impl AsyncRead for Pieces<'_> {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _cx: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            let (piece, rest) = self.0.split_at(self.0.len().min(1));
            buffer.put_slice(piece);
            self.0 = rest;
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn what_is_no_hello_is_refused_and_bounded() {
        let whole = said("shop.example.com");
        assert!(matches!(read(&mut &whole[..50]).await, Err(HelloError::Gone(_))));
        let http = read(&mut &b"GET / HTTP/1.1\r\nhost: x\r\n\r\n"[..]).await;
        let error = http.expect_err("no hello");
        assert!(matches!(error, HelloError::Malformed { .. }), "{error}");
        // A record that announces more than any hello has: its bytes are not awaited for ever.
        let mut endless: Vec<u8> = vec![22, 3, 1, 64, 0, 1, 255, 255, 255];
        for _ in 0..20 {
            endless.extend_from_slice(&[0; 16_384]);
        }
        assert!(read(&mut &endless[..]).await.is_err());
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 0x55;
            // Whatever comes of it, it ends.
            let _answer = read(&mut &flipped[..]).await;
        }
    }
}
