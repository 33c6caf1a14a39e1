//! HTTP/1.1 and HTTP/2, with TLS and without, WebSocket and gRPC: servers that many people use, and their clients.

use anyhow::{Result, ensure};
use flocker_chaos::harness::netns::address;

use super::{Ground, HOSTS, NAME, done, here};

const MANIFEST: &str = "
services:
  front:
    image: nginx:debian
    expose: [80]
    x-flocker: {routes: ['http://mesh.test', 'https://mesh.test'], certificate: tls}
  own:
    image: nginx:debian
    command:
    - sh
    - -c
    - |
      echo 'daemon off; user root root; error_log stderr; pid /run/nginx.pid; events {}
      http { server {
        listen 443 ssl; ssl_certificate /run/secrets/tls; ssl_certificate_key /run/secrets/tls;
        location / { return 200 within; }
      } }' >/tmp/nginx.conf
      exec nginx -c /tmp/nginx.conf
    expose: [443]
    secrets: [tls]
    x-flocker: {routes: ['https://own.test']}
  socket:
    image: python:debian
    command:
    - python3
    - -c
    - |
      import asyncio, websockets
      async def answer(socket, path):
          async for said in socket:
              await socket.send(path + ' ' + said.upper())
      async def main():
          async with websockets.serve(answer, '0.0.0.0', 80):
              await asyncio.Future()
      asyncio.run(main())
    expose: [80]
    x-flocker: {routes: ['http://socket.test']}
  calls:
    image: python:debian
    command:
    - python3
    - -c
    - |
      import grpc
      from concurrent import futures
      class Calls(grpc.GenericRpcHandler):
          def service(self, call):
              if call.method == '/test/Upper':
                  return grpc.unary_unary_rpc_method_handler(lambda said, _: said.upper())
              if call.method == '/test/Each':
                  return grpc.unary_stream_rpc_method_handler(lambda said, _: (bytes([it]) for it in said))
      server = grpc.server(futures.ThreadPoolExecutor(4))
      server.add_generic_rpc_handlers((Calls(),))
      server.add_insecure_port('0.0.0.0:80')
      server.start()
      server.wait_for_termination()
    expose: [80]
    x-flocker: {routes: ['http://calls.test']}
secrets:
  tls: {external: true}
";
/// Speaks with the WebSocket server through the machine at the first argument and the port at the second.
const SOCKET: &str = "
import asyncio, sys, websockets
async def main():
    host, port = sys.argv[1], int(sys.argv[2])
    async with websockets.connect('ws://socket.test/there', host=host, port=port) as socket:
        for said in ['a', 'b' * 200_000]:
            await socket.send(said)
            assert await socket.recv() == '/there ' + said.upper()
asyncio.run(main())
";
/// The same with the server of gRPC: a call with one answer, one with several, and one that there is not.
const CALLS: &str = "
import grpc, sys
named = [('grpc.default_authority', 'calls.test')]
with grpc.insecure_channel(':'.join(sys.argv[1:]), options=named) as channel:
    assert channel.unary_unary('/test/Upper')(b'said', timeout=30) == b'SAID'
    assert list(channel.unary_stream('/test/Each')(b'abc', timeout=30)) == [b'a', b'b', b'c']
    try:
        channel.unary_unary('/test/Nothing')(b'', timeout=30)
    except grpc.RpcError as error:
        assert error.code() == grpc.StatusCode.UNIMPLEMENTED, error
";
/// By so many connections, each with as many requests under way.
const ABREAST: &str = "8";
const REQUESTS: &str = "2000";

pub(crate) async fn check(ground: &Ground<'_>) -> Result<()> {
    ground.deploy(MANIFEST, &["front", "own", "socket", "calls"]).await?;
    for through in 0..HOSTS.len() {
        let (at, plain) = (address(through), ground.fleet.mesh.nodes()[through].http().port());
        let (host, port) = (at.to_string(), plain.to_string());
        for script in [SOCKET, CALLS] {
            ground.client("python", through, &["python3", "-c", script, &host, &port])?;
        }
        let there = format!("own.test:443:{at}:443");
        let within = here("curl", "curl", &["-sSfk", "--connect-to", &there, "https://own.test/"])?;
        ensure!(within == "within", "the service does not end its TLS itself: {within}");
        for (scheme, port) in [("http", plain), ("https", 443)] {
            let url = format!("{scheme}://{NAME}:{port}/");
            for (version, load) in [("--http1.1", "--h1"), ("--http2", "--npn-list=h2")] {
                let trusted = ground.trusted.display().to_string();
                let (known, shown) = (format!("{NAME}:{port}:{at}"), "%{http_version}");
                let curl =
                    ["-sSf", version, "--resolve", &known, "--cacert", &trusted, "-w", shown, &url];
                let said = here("curl", "curl", &curl)?;
                // Without TLS curl only asks whether it may go on by HTTP/2, and need not.
                let is_as_asked = said.ends_with(&version[6..]) || scheme == "http";
                ensure!(is_as_asked, "{url} by {version}: {said}");
                let there = format!("--connect-to={at}:{port}");
                let many = [load, "-n", REQUESTS, "-c", ABREAST, "-m", ABREAST, &there, &url];
                let said = here("h2load", "nghttp2-client", &many)?;
                let all = format!("{REQUESTS} succeeded, 0 failed, 0 errored");
                let right = format!("status codes: {REQUESTS} 2xx");
                ensure!(said.contains(&all) && said.contains(&right), "{url} by {load}: {said}");
            }
        }
    }
    done("HTTP");
    Ok(())
}
