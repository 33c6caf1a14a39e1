//! The words of Docker's protocol for volume plugins: each call is a POST with a JSON document, and so is its answer.
//! Pure. What Docker may add to its requests is left aside.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The largest request.
pub(super) const MAX_BYTES: usize = 64 * 1024;
/// The longest name and the longest id of a mount.
const MAX_TEXT: usize = 256;

/// What can be asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Activate,
    Capabilities,
    Create,
    Remove,
    Mount,
    Unmount,
    Path,
    Get,
    List,
}

impl Call {
    /// The call at this path.
    pub(super) fn at(path: &str) -> Option<Self> {
        Some(match path {
            "/Plugin.Activate" => Self::Activate,
            "/VolumeDriver.Capabilities" => Self::Capabilities,
            "/VolumeDriver.Create" => Self::Create,
            "/VolumeDriver.Remove" => Self::Remove,
            "/VolumeDriver.Mount" => Self::Mount,
            "/VolumeDriver.Unmount" => Self::Unmount,
            "/VolumeDriver.Path" => Self::Path,
            "/VolumeDriver.Get" => Self::Get,
            "/VolumeDriver.List" => Self::List,
            _ => return None,
        })
    }
}

/// What is said with it: some calls say less.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Request {
    /// The volume.
    pub(super) name: String,
    /// The mount.
    #[serde(rename = "ID")]
    pub(super) id: String,
    /// Options of a new volume.
    pub(super) opts: Option<BTreeMap<String, String>>,
}

impl Request {
    /// Reads a request's body.
    ///
    /// # Errors
    /// What Docker is told.
    pub(super) fn read(body: &[u8]) -> Result<Self, String> {
        if body.trim_ascii().is_empty() {
            return Ok(Self::default());
        }
        let read: Self =
            serde_json::from_slice(body).map_err(|error| format!("invalid request: {error}"))?;
        if read.name.len() > MAX_TEXT || read.id.len() > MAX_TEXT {
            return Err(format!("volume names and mount ids must be at most {MAX_TEXT} bytes"));
        }
        Ok(read)
    }
}

/// The answer to any call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Reply {
    /// Why it was not done; empty if it was.
    pub(super) err: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) implements: Option<[&'static str; 1]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) capabilities: Option<Capabilities>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) mountpoint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) volume: Option<Volume>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) volumes: Option<Vec<Volume>>,
}

/// What the plugin's volumes are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Capabilities {
    pub(super) scope: &'static str,
}

/// A volume as Docker shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Volume {
    pub(super) name: String,
    /// Where it is, if it is mounted here.
    pub(super) mountpoint: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) status: BTreeMap<String, String>,
}

impl Reply {
    /// It was not done.
    pub(super) fn refused(why: impl Into<String>) -> Self {
        Self { err: why.into(), ..Self::default() }
    }

    /// A mounted volume's folder.
    pub(super) fn at(mountpoint: String) -> Self {
        Self { mountpoint: Some(mountpoint), ..Self::default() }
    }

    /// What a plugin says before all else.
    pub(super) fn activated() -> Self {
        Self { implements: Some(["VolumeDriver"]), ..Self::default() }
    }

    /// Every node has every volume.
    pub(super) fn capable() -> Self {
        Self { capabilities: Some(Capabilities { scope: "global" }), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn requests_and_answers_are_as_docker_has_them() {
        let body = br#"{"Name":"pg","ID":"b87d","Opts":{"size":"1G"},"More":[1]}"#;
        let read = Request::read(body).expect("reads");
        let opts = BTreeMap::from([("size".to_owned(), "1G".to_owned())]);
        assert_eq!(read, Request { name: "pg".into(), id: "b87d".into(), opts: Some(opts) });
        let bare = Request::read(br#"{"Name":"pg","Opts":null}"#).expect("reads");
        assert_eq!((bare.name.as_str(), bare.opts), ("pg", None));
        assert_eq!(Request::read(b"\n"), Ok(Request::default()));
        let text = |reply: Reply| serde_json::to_string(&reply).expect("JSON");
        assert_eq!(text(Reply::activated()), r#"{"Err":"","Implements":["VolumeDriver"]}"#);
        assert_eq!(text(Reply::capable()), r#"{"Err":"","Capabilities":{"Scope":"global"}}"#);
        assert_eq!(text(Reply::at("/v".into())), r#"{"Err":"","Mountpoint":"/v"}"#);
        assert_eq!(text(Reply::refused("no")), r#"{"Err":"no"}"#);
        let volume = Volume { name: "pg".into(), ..Volume::default() };
        let reply = Reply { volumes: Some(vec![volume]), ..Reply::default() };
        assert_eq!(text(reply), r#"{"Err":"","Volumes":[{"Name":"pg","Mountpoint":""}]}"#);
    }

    proptest! {
        #[test]
        fn hostile_bytes_are_refused_or_bounded(
            junk in prop::collection::vec(any::<u8>(), 0..200), at in 0_usize..60, byte: u8, name in "\\PC{0,300}",
        ) {
            let mut good = br#"{"Name":"pg","ID":"b87d","Opts":{"size":"1G"},"More":[1,2]}"#.to_vec();
            let at = at % good.len();
            good[at] = byte;
            let long = serde_json::to_vec(&serde_json::json!({"Name": name, "ID": name})).expect("JSON");
            for body in [&junk, &good, &long] {
                if let Ok(read) = Request::read(body) {
                    prop_assert!(read.name.len() <= MAX_TEXT && read.id.len() <= MAX_TEXT);
                }
            }
        }
    }
}
