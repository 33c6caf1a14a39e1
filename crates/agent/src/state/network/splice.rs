//! Gives the proxy the router's splices. The proxy's own tests include this file.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use flocker_network::router::Interface;
use flocker_network::splice::{self, Splicer};
use flocker_proxy::{Diversion, Diverting, End, Splice};
use tokio::net::TcpStream;

struct InRouter<T>(T);

pub(super) fn divert(
    splicer: &Arc<Splicer>,
    sockets: [&TcpStream; 2],
    interfaces: [&Interface; 2],
) -> Diverting {
    let diverting = splicer.divert(sockets, interfaces);
    Box::pin(async move { diverting.await.map(boxed) })
}

fn boxed(diversion: splice::Diversion) -> Box<dyn Diversion> {
    Box::new(InRouter(diversion))
}

fn converted(carried: Vec<(splice::End, Vec<u8>)>) -> Vec<(End, Vec<u8>)> {
    let convert = |(from, bytes)| match from {
        splice::End::Client => (End::Client, bytes),
        splice::End::Server => (End::Server, bytes),
    };
    carried.into_iter().map(convert).collect()
}

impl Diversion for InRouter<splice::Diversion> {
    fn splice(
        self: Box<Self>,
        sockets: [&mut TcpStream; 2],
        request: &[u8],
    ) -> io::Result<Result<Box<dyn Splice>, Box<dyn Diversion>>> {
        Ok(match self.0.splice(sockets, request)? {
            Ok(splice) => Ok(Box::new(InRouter(splice))),
            Err(diversion) => Err(boxed(diversion)),
        })
    }
}

#[async_trait]
impl Splice for InRouter<splice::Splice> {
    async fn interrupted(&self) {
        self.0.interrupted().await;
    }

    fn read(&self) -> Vec<(End, Vec<u8>)> {
        converted(self.0.read())
    }

    fn take_back(self: Box<Self>, sockets: [&mut TcpStream; 2]) -> io::Result<Vec<(End, Vec<u8>)>> {
        self.0.take_back(sockets).map(converted)
    }
}
