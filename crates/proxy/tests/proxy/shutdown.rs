//! What a client of HTTP/2 is told when the proxy shuts down. It speaks frame by frame: a library would not show them.

use std::time::Duration;

use flocker_proxy::{Place, ProxyConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::harness::{HOST, Mesh, config, epoch, eventually, raw_backend, read_head};

const PATIENCE: Duration = Duration::from_secs(60);

/// Kinds of frames (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
/// Their flags.
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// The stream of a connection's first request.
const REQUEST: u32 = 1;
/// From the table that all know (RFC 7541, appendix A): `GET`, `http`, `/`, and that the authority follows.
const GET: [u8; 4] = [0x82, 0x86, 0x84, 0x01];
const STATUS_200: u8 = 0x88;

#[derive(Debug)]
struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

async fn put(client: &mut TcpStream, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("short").to_be_bytes();
    let frame = [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
    client.write_all(&frame).await.expect("write");
}

/// The next frame, acknowledged if it asks for that; none once the proxy has closed.
async fn take(client: &mut TcpStream) -> Option<Frame> {
    let mut head = [0; 9];
    tokio::time::timeout(PATIENCE, client.read_exact(&mut head)).await.expect("in time").ok()?;
    let [high, middle, low, kind, flags, stream @ ..] = head;
    let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
    client.read_exact(&mut payload).await.expect("a whole frame");
    match (kind, flags) {
        (SETTINGS, 0) => put(client, SETTINGS, ACK, 0, &[]).await,
        (PING, 0) => put(client, PING, ACK, 0, &payload).await,
        _ => {}
    }
    Some(Frame { kind, flags, stream: u32::from_be_bytes(stream), payload })
}

#[tokio::test]
async fn a_client_of_http2_is_told_to_go_away_and_still_gets_its_answer() {
    let mesh = Mesh::new();
    let (asked, may_answer) = (CancellationToken::new(), CancellationToken::new());
    let signs = (asked.clone(), may_answer.clone());
    let address = raw_backend(&mesh, move |_, mut stream| {
        let (asked, may_answer) = signs.clone();
        async move {
            if read_head(&mut stream).await.starts_with("GET / ") {
                asked.cancel();
                may_answer.cancelled().await;
                let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ndone";
                stream.write_all(answer).await.expect("write");
            }
        }
    })
    .await;
    // Longer than the client waits: it is not the end of the grace that closes its connection.
    let node = mesh.node(1, ProxyConfig { shutdown_grace: PATIENCE * 2, ..config() }).await;
    node.route(Place::Local { address, epoch: epoch(1) });
    let mut client = TcpStream::connect(node.address).await.expect("connect");
    client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("write");
    put(&mut client, SETTINGS, 0, 0, &[]).await;
    let length = u8::try_from(HOST.len()).expect("short");
    let request = [&GET[..], &[length], HOST.as_bytes()].concat();
    put(&mut client, HEADERS, END_HEADERS | END_STREAM, REQUEST, &request).await;
    eventually("the service has the request", || asked.is_cancelled()).await;

    mesh.shutdown.cancel();
    // The first only warns; the second says which requests will be answered.
    for last in [u32::MAX >> 1, REQUEST] {
        let told = loop {
            let frame = take(&mut client).await.expect("it is told before it is closed");
            assert_eq!(frame.stream, 0, "the request is still in flight: {frame:?}");
            if frame.kind == GOAWAY {
                break frame.payload;
            }
        };
        assert_eq!(told, [last.to_be_bytes(), [0; 4]].concat(), "the last stream, and no error");
    }

    may_answer.cancel();
    let mut answer = Vec::new();
    while let Some(frame) = take(&mut client).await {
        if frame.stream == REQUEST {
            answer.push(frame);
        }
    }
    let (head, body) = answer.split_first().expect("an answer");
    assert_eq!((head.kind, head.payload.first()), (HEADERS, Some(&STATUS_200)), "{head:?}");
    let text: Vec<u8> = body.iter().flat_map(|frame| frame.payload.iter().copied()).collect();
    assert_eq!(text, b"done");
    assert_eq!(body.last().map(|frame| (frame.kind, frame.flags)), Some((DATA, END_STREAM)));
}
