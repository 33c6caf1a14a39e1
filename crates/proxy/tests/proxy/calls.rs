//! Calls of gRPC: HTTP/2 all the way to the service, with the trailers that tell their outcome.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use flocker_proxy::Place;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::harness::{HOST, Mesh, SERVICE, config, epoch, raw_backend};

/// A server that speaks HTTP/2 only, and ends each answer with the outcome and what it was asked.
async fn server(mesh: &Mesh) -> SocketAddr {
    raw_backend(mesh, |_, stream| async move {
        let answer = async |request: Request<Incoming>| {
            assert_eq!(request.version(), Version::HTTP_2);
            assert_eq!(request.headers()["te"], "trailers");
            assert!(request.headers().contains_key("x-forwarded-for"));
            let host = request.uri().authority().expect("an authority").to_string();
            let path = request.uri().path().to_owned();
            let said = request.into_body().collect().await.expect("a body").to_bytes();
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", "0".parse().expect("a value"));
            trailers.insert("grpc-message", format!("{host}{path}").parse().expect("a value"));
            let body = Full::new(said).with_trailers(async move {
                if path == "/watch" {
                    std::future::pending::<()>().await;
                }
                Some(Ok(trailers))
            });
            let answer = Response::builder().header("content-type", "application/grpc");
            Ok::<_, Infallible>(answer.body(body).expect("a response"))
        };
        let served = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .serve_connection(TokioIo::new(stream), service_fn(answer))
            .await;
        // The proxy closes what it has no more use for.
        drop(served);
    })
    .await
}

async fn client(mesh: &Mesh, address: SocketAddr) -> SendRequest<Full<Bytes>> {
    let stream = TcpStream::connect(address).await.expect("connect");
    let made = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (client, connection) = made.await.expect("HTTP/2");
    mesh.spawn(async move { drop(connection.await) });
    client
}

#[tokio::test]
async fn a_call_reaches_the_service_with_its_body_and_comes_back_with_its_outcome() {
    let mesh = Mesh::new();
    let address = server(&mesh).await;
    let (there, here) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    there.route(Place::Local { address, epoch: epoch(1) });
    here.remote(there.id);
    for node in [there, here] {
        let client = client(&mesh, node.address).await;
        let mut calls = JoinSet::new();
        for number in 0..20 {
            let mut client = client.clone();
            calls.spawn(async move {
                let path = format!("/shop.Orders/{number}");
                let request = Request::post(format!("http://{HOST}{path}"))
                    .header("content-type", "application/grpc+proto")
                    .header("te", "trailers")
                    .body(Full::from(path.clone()))
                    .expect("a request");
                let answer = client.send_request(request).await.expect("an answer");
                assert_eq!(answer.version(), Version::HTTP_2);
                let body = answer.into_body().collect().await.expect("a body");
                let outcome = body.trailers().expect("trailers").clone();
                assert_eq!(outcome["grpc-status"], "0");
                assert_eq!(outcome["grpc-message"], format!("{HOST}{path}"));
                assert_eq!(body.to_bytes(), path);
            });
        }
        while let Some(call) = calls.join_next().await {
            call.expect("a call");
        }
        let stats = node.proxy.stats(SERVICE);
        assert_eq!((stats.requests, stats.failed, stats.in_flight), (20, 0, 0));
    }
}

#[tokio::test]
async fn a_streaming_call_does_not_block_a_move_and_ends_as_unavailable() {
    let mesh = Mesh::new();
    let address = server(&mesh).await;
    let (there, here) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    there.route(Place::Local { address, epoch: epoch(1) });
    here.remote(there.id);
    let (message, limit) = (&b"\0\0\0\0\x02hi"[..], Duration::from_secs(30));
    let mut calls = Vec::new();
    for node in [&there, &here] {
        let request = Request::post(format!("http://{HOST}/watch"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Full::from(message))
            .expect("a request");
        let mut client = client(&mesh, node.address).await;
        calls.push((client.send_request(request).await.expect("an answer"), client));
    }
    assert!(there.proxy.await_long_requests(SERVICE, limit).await.is_ok());
    assert_eq!(there.proxy.streams(SERVICE), 2);
    there.proxy.hold(SERVICE);
    assert_eq!(there.proxy.try_drain(SERVICE, limit).await.expect("drains").tunnels_ended, 2);
    assert_eq!((there.proxy.streams(SERVICE), there.proxy.connections_ended(SERVICE)), (0, [2, 0]));
    for (answer, _client) in calls {
        let body = answer.into_body().collect().await.expect("a body");
        assert_eq!(body.trailers().expect("trailers")["grpc-status"], "14");
        assert_eq!(body.to_bytes(), message);
    }
}
