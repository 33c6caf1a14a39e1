//! Routes that ask another service about each request, and routes with a page.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_proxy::{ForwardAuth, HttpRoute, Maintenance, Page, Place};
use tokio::io::AsyncWriteExt as _;

use crate::harness::{
    Backend, HOST, Mesh, Node, SERVICE, config, epoch, eventually, raw, raw_backend, read_on,
    routes,
};

const AUTH: ServiceId = ServiceId::from_bytes([9; 16]);
const COOKIE: &str = "cookie: session=anna\r\n";

/// Admits the cookie, and redirects everybody else. Returns its last question.
async fn authority(mesh: &Mesh) -> (SocketAddr, Arc<Mutex<String>>) {
    let last = Arc::<Mutex<String>>::default();
    let noted = Arc::clone(&last);
    let address = raw_backend(mesh, move |_, mut stream| {
        let last = Arc::clone(&noted);
        async move {
            let mut question = String::new();
            read_on(&mut stream, &mut question, "\r\n\r\n").await;
            let answer = if question.contains(COOKIE) {
                "202 Accepted\r\nremote-user: anna\r\nx-other: 1"
            } else {
                "302 Found\r\nlocation: https://login.example/?rd=x\r\nset-cookie: state=1"
            };
            *last.lock().expect("the server works") = question;
            let answer =
                format!("HTTP/1.1 {answer}\r\nconnection: close\r\ncontent-length: 2\r\n\r\nno");
            stream.write_all(answer.as_bytes()).await.expect("the server works");
        }
    })
    .await;
    (address, last)
}

fn local(address: SocketAddr) -> Place {
    Place::Local { address, epoch: epoch(1) }
}

fn set(node: &Node, service: Place, auth: Place) {
    let mut route = HttpRoute::new(HOST, "/admin", SERVICE);
    let headers = ["remote-user", "remote-groups"].map(str::to_owned);
    route.forward_auth = ForwardAuth::new(AUTH, "/verify?a=b", &headers);
    // The authority's own routes have rules too.
    let mut own = HttpRoute::new("login.example", "/", AUTH);
    own.allow = Some(Vec::new());
    let mut table = routes(service);
    table.services.insert(AUTH, auth);
    node.proxy.set_routes_with(&table, &[route, own]);
}

async fn post(node: &Node, target: &str, headers: &str) -> String {
    let request = format!(
        "POST {target} HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\ncontent-length: 4\r\n{headers}\r\nbody"
    );
    raw(node.address, request.as_bytes(), Duration::from_secs(60)).await
}

#[tokio::test]
async fn only_the_other_service_admits_a_request_and_names_its_user() {
    let mesh = Mesh::new();
    let backend = Backend::start(&mesh, Duration::ZERO).await;
    let (address, question) = authority(&mesh).await;
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    set(&nodes[0], local(backend.address), Place::Remote { node: nodes[1].id });
    set(&nodes[1], Place::Remote { node: nodes[0].id }, local(address));
    let forged = "remote-user: root\r\nRemote_Groups: admins\r\nx-forwarded-uri: /\r\nx-forwarded-host: b\r\n";
    for node in &nodes {
        let before = backend.count();
        for target in ["/admin/a?b", "/ADMIN", "/a/..;/admin"] {
            let answer = post(node, target, forged).await;
            for part in
                ["1.1 302", "location: https://login.example/?rd=x", "state=1", "\r\n\r\nno"]
            {
                assert!(answer.contains(part), "{target}: {answer}");
            }
        }
        assert_eq!(backend.count(), before);

        let headers = format!("{COOKIE}{forged}connection: remote-user\r\n");
        assert!(post(node, "/admin/a?b", &headers).await.contains("1.1 200"));
        let asked = question.lock().unwrap().clone();
        let host = format!("x-forwarded-host: {HOST}\r");
        for part in
            ["GET /verify?a=b ", "-method: POST\r", "-uri: /admin/a?b\r", "-proto: http\r", &host]
        {
            assert!(asked.contains(part), "{part}: {asked}");
        }
        assert!(!asked.contains("content-length") && !asked.contains("root"), "{asked}");
        let seen = backend.last().headers;
        assert_eq!(Vec::from_iter(seen.get_all("remote-user")), ["anna"]);
        assert!(!seen.contains_key("remote_groups") && !seen.contains_key("x-other"), "{seen:?}");

        let open = format!("GET / HTTP/1.1\r\nhost: {HOST}\r\n{forged}\r\n");
        let mut stream = tokio::net::TcpStream::connect(node.address).await.unwrap();
        stream.write_all(open.as_bytes()).await.unwrap();
        read_on(&mut stream, &mut String::new(), "\r\n\r\n").await;
        assert!(!backend.last().headers.contains_key("remote-user"), "on an open path");
    }
}

#[tokio::test]
async fn requests_wait_while_the_other_service_moves_and_fail_while_it_is_stopped() {
    let mesh = Mesh::new();
    let backend = Backend::start(&mesh, Duration::ZERO).await;
    let (address, _) = authority(&mesh).await;
    let (old, new) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    set(&old, local(backend.address), local(address));
    old.proxy.hold(AUTH);
    let moving = async {
        eventually("it is held", || old.proxy.stats(AUTH).held == 1).await;
        assert_eq!(backend.count(), 0);
        set(&new, Place::Remote { node: old.id }, local(address));
        set(&old, local(backend.address), Place::Remote { node: new.id });
        old.proxy.release(AUTH);
    };
    let (answer, ()) = tokio::join!(post(&old, "/admin", COOKIE), moving);
    assert!(answer.contains("1.1 200"), "{answer}");

    set(&old, local(backend.address), Place::Stopped);
    assert!(post(&old, "/admin", COOKIE).await.contains("1.1 503"));
    assert_eq!(backend.count(), 1);
}

#[tokio::test]
async fn a_page_replaces_a_service_that_is_in_maintenance_or_stopped() {
    let mesh = Mesh::new();
    let backend = Backend::start(&mesh, Duration::ZERO).await;
    let node = mesh.node(1, config()).await;
    let page = Page::new("<p>later</p>".to_owned(), Duration::from_secs(90));
    let is_page = async || {
        let answer = node.client().await.get("/").await;
        let is_page = answer.status == 503 && answer.text == "<p>later</p>";
        assert_eq!(is_page, answer.headers.get("retry-after").is_some_and(|own| own == "90"));
        is_page
    };
    for (allowed, expected) in [("192.0.2.0/24", true), ("127.0.0.0/8", false)] {
        let mut route = HttpRoute::new(HOST, "/", SERVICE);
        route.maintenance = Some(Maintenance::new(page.clone(), vec![allowed.parse().unwrap()]));
        node.proxy.set_routes_with(&routes(local(backend.address)), &[route]);
        assert_eq!(is_page().await, expected);
    }
    node.proxy.set_outage_pages([(SERVICE, page.clone())].into());
    for (place, expected) in [(local(backend.address), false), (Place::Stopped, true)] {
        node.proxy.set_routes(&routes(place));
        assert_eq!(is_page().await, expected);
    }
}
