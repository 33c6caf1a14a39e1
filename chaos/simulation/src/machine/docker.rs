//! The part of Docker's API that concerns images, with a registry behind it.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::UnixListener;

use super::{Machine, State};
use crate::projects::PUBLIC_IMAGE;

const API_VERSION: &str = "1.44";

/// The id of the image that each name stands for.
#[derive(Default)]
pub(crate) struct Images(BTreeMap<String, String>);

fn hash(text: &str) -> String {
    format!("sha256:{}", blake3::hash(text.as_bytes()))
}

fn public_digest() -> String {
    format!("server@{}", hash("manifest"))
}

impl Images {
    pub(crate) fn build(&mut self, name: &str) {
        self.0.insert(name.to_owned(), hash(name));
    }

    pub(super) fn find(&self, name: &str) -> Option<String> {
        self.0.get(name).or_else(|| self.0.values().find(|id| *id == name)).cloned()
    }

    fn describe(&self, id: &str) -> Value {
        let names = self.0.iter().filter(|(_, own)| *own == id).map(|(name, _)| name);
        let (digests, tags): (Vec<_>, Vec<_>) = names.partition(|name| name.contains('@'));
        json!({"Id": id, "RepoTags": tags, "RepoDigests": digests, "Architecture": "amd64", "Size": 1})
    }

    fn list(&self) -> Value {
        let summary = |(name, id)| {
            json!({
                "Id": id, "RepoTags": [name], "RepoDigests": [], "ParentId": "", "Created": 0, "Size": 1,
                "SharedSize": 0, "Labels": {}, "Containers": 0,
            })
        };
        self.0.iter().filter(|(name, _)| !name.contains('@')).map(summary).collect()
    }

    fn save(&self, name: &str) -> Option<Vec<u8>> {
        let manifest =
            json!([{"Config": self.find(name)?, "RepoTags": [name], "Layers": []}]).to_string();
        let mut header = tar::Header::new_ustar();
        header.set_size(manifest.len() as u64);
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_data(&mut header, "manifest.json", manifest.as_bytes()).ok()?;
        archive.into_inner().ok()
    }

    fn load(&mut self, archive: &[u8]) -> Option<()> {
        let manifest: Value =
            serde_json::from_reader(tar::Archive::new(archive).entries().ok()?.next()?.ok()?)
                .ok()?;
        self.0.insert(
            manifest[0]["RepoTags"][0].as_str()?.to_owned(),
            manifest[0]["Config"].as_str()?.to_owned(),
        );
        Some(())
    }

    fn pull(&mut self, name: &str) -> Option<()> {
        let exists = name == PUBLIC_IMAGE || name.ends_with(&hash("manifest"));
        exists.then(|| {
            self.0
                .extend([name.to_owned(), public_digest()].map(|name| (name, hash(PUBLIC_IMAGE))));
        })
    }
}

pub(super) fn serve(machine: &'static Machine, socket: &Path) -> impl Future<Output = ()> + use<> {
    let listener = UnixListener::bind(socket).expect("it listens");
    async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(move |request| respond(machine, request));
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    }
}

async fn respond(
    machine: &Machine,
    request: Request<Incoming>,
) -> anyhow::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let delay = machine.state().docker_delay;
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    let (status, body) = match answer(&mut machine.state(), &head, &body) {
        Some(body) => (200, body),
        None => (404, br#"{"message": "not found"}"#.to_vec()),
    };
    Ok(Response::builder().status(status).header("Api-Version", API_VERSION).body(body.into())?)
}

fn answer(state: &mut State, head: &Parts, body: &[u8]) -> Option<Vec<u8>> {
    let path: Vec<_> =
        head.uri.path().split('/').skip(1).skip_while(|part| part.starts_with("v1.")).collect();
    let query: BTreeMap<_, _> =
        form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()).collect();
    let images = &mut state.images;
    let json = match (head.method.as_str(), &path[..]) {
        ("GET", ["version"]) => json!({"ApiVersion": API_VERSION, "Arch": "amd64"}),
        ("GET", ["_ping" | "info" | "volumes"]) | ("HEAD", ["_ping"]) => json!({}),
        ("GET", ["containers", "json"]) => json!([]),
        ("GET", ["images", "json"]) => images.list(),
        ("GET", ["images", name @ .., "json"]) => images.describe(&images.find(&name.join("/"))?),
        ("GET", ["images", name @ .., "get"]) => return images.save(&name.join("/")),
        ("POST", ["images", "load"]) if state.shortage.is_none() => {
            images.load(body).map(|()| json!({}))?
        }
        ("POST", ["images", "create"]) if state.shortage.is_none() && !state.is_registry_down => {
            images.pull(&query["fromImage"]).map(|()| json!({}))?
        }
        ("POST", ["images", name @ .., "tag"]) => {
            let id = images.find(&name.join("/"))?;
            images.0.insert(format!("{}:{}", query["repo"], query["tag"]), id);
            json!({})
        }
        ("DELETE", ["images", name @ ..]) => images.0.remove(&name.join("/")).map(|_| json!([]))?,
        _ => return None,
    };
    Some(format!("{json}\n").into_bytes())
}
