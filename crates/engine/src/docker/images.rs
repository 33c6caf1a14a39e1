//! This node's images: which there are, and how one leaves and comes. Nothing here decides where an image is
//! wanted.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::models::ImageInspect;
use bollard::query_parameters::{
    CreateImageOptions, ExportImageOptions, ImportImageOptions, ListImagesOptions,
    RemoveImageOptions, TagImageOptions,
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};

pub mod archives;

pub use super::layers::MAX_FILE as MAX_LAYER_BYTES;
use super::registry::{self, Login};
use super::{DEFAULT_INSPECTION, connect, connect_for, layers, words};

/// A Docker that takes longer to say what it has hangs.
const LOOK_DEADLINE: Duration = Duration::from_secs(10);
/// Docker answers only once it has all of an image.
const LOAD_SECONDS: u64 = 3600;
/// It writes all layers to its disk before it gives the first byte.
const SAVE_SECONDS: u64 = 1800;

/// From this version on, Docker's API says where an image came from.
const ORIGIN_API: bollard::ClientVersion =
    bollard::ClientVersion { major_version: 1, minor_version: 53 };

/// Most images whose layers are looked at.
const MAX_COMPARED: usize = 500;

/// The images of the Docker at this socket.
#[derive(Clone, Debug)]
pub struct LocalImages(pub PathBuf);

/// What tells an image from others of its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageIdentity {
    /// Docker's id of it.
    pub id: String,
    /// Its architecture.
    pub architecture: String,
    /// `REPOSITORY@DIGEST`, if it came from a registry.
    pub digest: Option<String>,
    /// When it was created, in RFC 3339.
    pub created: String,
}

impl ImageIdentity {
    /// When it was created, in Unix milliseconds; 0 if it does not say.
    #[must_use]
    pub fn created_ms(&self) -> u64 {
        created(&self.created).unwrap_or_default()
    }
}

/// An image's identity, origin and defaults.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ImageDetails {
    /// Its id, architecture and digest.
    pub identity: ImageIdentity,
    /// Whether Docker confirms that the digest is a registry's.
    pub is_pulled: bool,
    /// Its `VOLUME` paths, sorted.
    pub volumes: Vec<String>,
    /// Its `ENTRYPOINT`.
    pub entrypoint: Vec<String>,
    /// Its `CMD`.
    pub command: Vec<String>,
    /// Its variables, as `NAME=VALUE`.
    pub environment: Vec<String>,
    /// Its `WORKDIR`, or nothing.
    pub working_dir: String,
}

impl ImageDetails {
    /// `None` if the content is missing: the containerd image store then reports no architecture.
    fn new(image: &str, found: ImageInspect, reports_origin: bool) -> Option<Self> {
        let architecture = found.architecture.filter(|name| !name.is_empty())?;
        let id = found.id.unwrap_or_default();
        let tagged = with_tag(registry::short_name(image.split('@').next()?));
        let (repository, _) = tagged.rsplit_once(':')?;
        let prefix = format!("{repository}@");
        let digest =
            found.repo_digests.into_iter().flatten().find(|name| name.starts_with(&prefix));
        let pulls = found.identity.and_then(|identity| identity.pull).unwrap_or_default();
        let mut sources = pulls.iter().filter_map(|pull| pull.repository.as_deref());
        // The containerd image store gives every image a digest, which is its id.
        let is_pulled = digest.as_ref().is_some_and(|digest| !digest.ends_with(&id))
            || sources.any(|source| registry::short_name(source) == repository);
        let digest = digest.filter(|_| is_pulled || !reports_origin);
        let created = found.created.unwrap_or_default();
        let config = found.config.unwrap_or_default();
        let mut volumes = config.volumes.unwrap_or_default();
        volumes.sort();
        Some(Self {
            identity: ImageIdentity { id, architecture, digest, created },
            is_pulled,
            volumes,
            entrypoint: config.entrypoint.unwrap_or_default(),
            command: config.cmd.unwrap_or_default(),
            environment: config.env.unwrap_or_default(),
            working_dir: config.working_dir.unwrap_or_default(),
        })
    }
}

/// An RFC 3339 time in Unix milliseconds.
fn created(text: &str) -> Option<u64> {
    let (local, offset) = text.split_at(text.rfind(['Z', '+', '-'])?);
    let local = humantime::parse_rfc3339_weak(local).ok()?.duration_since(std::time::UNIX_EPOCH);
    let minutes = offset.get(1..)?.split_once(':').map_or(Some(0), |(hours, minutes)| {
        Some(i64::from(hours.parse::<u8>().ok()?) * 60 + i64::from(minutes.parse::<u8>().ok()?))
    })?;
    let sign = if offset.starts_with('-') { 1 } else { -1 };
    u64::try_from(local.ok()?.as_millis()).ok()?.checked_add_signed(sign * minutes * 60_000)
}

impl LocalImages {
    /// The architecture that an image here is for, as Docker calls it; `None` if it is not here.
    pub async fn architecture_of(&self, image: &str) -> Result<Option<String>, String> {
        let asked = async {
            // This is polled, so a version is negotiated only after a failure.
            // This client names no version of the API, so Docker uses its own.
            if let Ok(client) = Client::connect_with_host(&format!("unix://{}", self.0.display()))
                && let Ok(found) = client.inspect_image(image, DEFAULT_INSPECTION).await
            {
                return Ok(Ok(found));
            }
            Ok(connect(&self.0).await?.inspect_image(image, DEFAULT_INSPECTION).await)
        };
        match self.soon(asked).await? {
            // The containerd image store reports none for an image whose configuration is missing.
            Ok(found) => Ok(found.architecture.filter(|it| !it.is_empty())),
            Err(Error::DockerResponseServerError { status_code: 404, .. }) => Ok(None),
            Err(error) => Err(format!("cannot inspect image '{image}': {}", words(&error))),
        }
    }

    /// The paths that an image here declares as `VOLUME`, sorted.
    ///
    /// # Errors
    /// The image is not here, or Docker does not answer.
    pub async fn volumes_of(&self, image: &str) -> Result<Vec<String>, String> {
        let asked =
            async { Ok(connect(&self.0).await?.inspect_image(image, DEFAULT_INSPECTION).await) };
        let found = self.soon(asked).await?.map_err(|error| words(&error))?;
        let mut paths = found.config.and_then(|it| it.volumes).unwrap_or_default();
        paths.sort();
        Ok(paths)
    }

    /// What tells an image here from others of its name; `None` if it is not here, or incomplete.
    ///
    /// # Errors
    /// Docker does not answer.
    pub async fn identify(&self, image: &str) -> Result<Option<ImageIdentity>, String> {
        let identity = self.details(image).await?.map(|details| details.identity);
        Ok(identity.filter(|identity| !identity.id.is_empty()))
    }

    /// Describes an image; `None` if it is not here, or incomplete.
    ///
    /// # Errors
    /// Docker does not answer.
    pub async fn details(&self, image: &str) -> Result<Option<ImageDetails>, String> {
        let asked = async {
            let client = connect(&self.0).await?;
            match client.inspect_image(image, DEFAULT_INSPECTION).await {
                Ok(found) => {
                    Ok(ImageDetails::new(image, found, client.client_version() >= ORIGIN_API))
                }
                Err(Error::DockerResponseServerError { status_code: 404, .. }) => Ok(None),
                Err(error) => Err(format!("cannot inspect image '{image}': {}", words(&error))),
            }
        };
        self.soon(asked).await
    }

    /// Gives an image here another name.
    ///
    /// # Errors
    /// The image is not here, or Docker does not answer.
    pub async fn tag(&self, image: &str, name: &str) -> Result<(), String> {
        let name = with_tag(name);
        let (repo, tag) = name.rsplit_once(':').unwrap_or_default();
        let options = TagImageOptions { repo: Some(repo.to_owned()), tag: Some(tag.to_owned()) };
        let asked = async { Ok(connect(&self.0).await?.tag_image(image, Some(options)).await) };
        self.soon(asked).await?.map_err(|error| words(&error))
    }

    /// Removes a name, and the image with its last one.
    ///
    /// # Errors
    /// A container uses the image, the name is unknown, or Docker does not answer.
    pub async fn untag(&self, name: &str) -> Result<(), String> {
        let options = None::<RemoveImageOptions>;
        let asked = async { Ok(connect(&self.0).await?.remove_image(name, options, None).await) };
        self.soon(asked).await?.map(drop).map_err(|error| words(&error))
    }

    /// Each name of an image here, with that image's id.
    ///
    /// # Errors
    /// Docker does not answer.
    pub async fn tags(&self) -> Result<Vec<(String, String)>, String> {
        let asked =
            async { Ok(connect(&self.0).await?.list_images(None::<ListImagesOptions>).await) };
        let images = self.soon(asked).await?.map_err(|error| words(&error))?;
        let names = images
            .iter()
            .flat_map(|image| image.repo_tags.iter().map(|name| (name.clone(), image.id.clone())));
        Ok(names.collect())
    }

    /// A Docker that hangs must not keep from giving the service to another node.
    async fn soon<T>(&self, asked: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let late = |_late| Err(format!("Docker at {} did not respond in time", self.0.display()));
        tokio::time::timeout(LOOK_DEADLINE, asked).await.unwrap_or_else(late)
    }

    /// What this Docker runs, in the same words.
    pub async fn architecture(&self) -> Result<String, String> {
        let asked = async { Ok(connect(&self.0).await?.version().await) };
        let version = self.soon(asked).await?.map_err(|error| words(&error))?;
        Ok(version.arch.unwrap_or_default())
    }

    /// The layers of an image, the lowest first; none if it is larger than that.
    pub async fn layers_of(&self, image: &str, most: u64) -> Result<Vec<String>, String> {
        let asked =
            async { Ok(connect(&self.0).await?.inspect_image(image, DEFAULT_INSPECTION).await) };
        let found = self.soon(asked).await?.map_err(|error| words(&error))?;
        let fits = found.size.is_some_and(|size| u64::try_from(size).is_ok_and(|it| it <= most));
        let layers = found.root_fs.and_then(|it| it.layers).filter(|_| fits);
        Ok(layers.unwrap_or_default())
    }

    /// How many of these layers are here, counted from the lowest: some image begins with them. None with the
    /// containerd image store, which would load an image without them and then be unable to export it.
    pub async fn has_of(&self, layers: &[String]) -> Result<usize, String> {
        let asked = async {
            let client = connect(&self.0).await?;
            let driver = client.info().await.map_err(|error| words(&error))?.driver_status;
            if driver
                .iter()
                .flatten()
                .flatten()
                .any(|it| it.starts_with("io.containerd.snapshotter"))
            {
                return Ok(0);
            }
            let options = ListImagesOptions { all: true, ..Default::default() };
            let images = client.list_images(Some(options)).await.map_err(|error| words(&error))?;
            let mut most = 0;
            for image in images.iter().take(MAX_COMPARED) {
                // One that is removed meanwhile has nothing to say.
                let Ok(found) = client.inspect_image(&image.id, DEFAULT_INSPECTION).await else {
                    continue;
                };
                let own = found.root_fs.and_then(|it| it.layers).unwrap_or_default();
                let same = own.iter().zip(layers).take_while(|(own, wanted)| own == wanted);
                most = most.max(same.count());
            }
            Ok(most)
        };
        self.soon(asked).await
    }

    /// An image with its name and layers, as `docker save` writes it.
    pub async fn save(
        &self,
        image: &str,
    ) -> Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>, String> {
        let client: Client = connect_for(&self.0, SAVE_SECONDS).await?;
        let one = with_tag(image);
        Ok(client
            .export_image(&one, None::<ExportImageOptions>)
            .map_err(|error| io::Error::other(words(&error))))
    }

    /// The same, but the stream ends with an error if the archive lacks a layer. The containerd image
    /// store may leave one out without saying so.
    ///
    /// # Errors
    /// Docker does not answer.
    pub async fn save_checked(
        &self,
        image: &str,
    ) -> Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>, String> {
        Ok(layers::checked(self.save(image).await?))
    }

    /// The same without its lowest `skipped` layers, for a Docker that [has them](Self::has_of).
    ///
    /// # Errors
    /// The image is not here, or Docker does not answer.
    pub async fn save_without(
        &self,
        image: &str,
        skipped: usize,
    ) -> io::Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>> {
        let left_out = match skipped {
            0 => BTreeSet::new(),
            _ => layers::first(self.save(image).await.map_err(io::Error::other)?, skipped).await?,
        };
        let mut filter = (!left_out.is_empty())
            .then(|| layers::Filter::new(move |file| !left_out.contains(file.name())));
        let pieces = self.save(image).await.map_err(io::Error::other)?;
        Ok(pieces.map(move |piece| match &mut filter {
            Some(filter) => filter.pass(&piece?).map(Bytes::from),
            None => piece,
        }))
    }

    /// Takes what [`Self::save`] gave. Docker keeps nothing of half an image.
    pub async fn load(
        &self,
        archive: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<(), String> {
        let client = connect_for(&self.0, LOAD_SECONDS).await?;
        let options = ImportImageOptions { quiet: true, ..Default::default() };
        let mut said = Box::pin(client.import_image_stream(options, archive, None));
        while let Some(said) = said.next().await {
            // The containerd image store reports an incomplete image as ordinary output.
            let text = said.map_err(|error| words(&error))?.stream.unwrap_or_default();
            if text.contains("Error unpacking") {
                return Err(text.trim().to_owned());
            }
        }
        Ok(())
    }

    /// Asks an image's registry whether it serves the image to this login. It fetches nothing.
    ///
    /// # Errors
    /// What Docker or the registry says.
    pub async fn ask_registry(&self, image: &str, login: Option<Login>) -> Result<(), String> {
        let mut client = connect(&self.0).await?;
        if let Some(login) = &login {
            client = login.authorize(client, registry::of(image));
        }
        let found = client.inspect_registry_image(&with_tag(image), None).await;
        found.map(drop).map_err(|error| registry_words(&error, login.as_ref()))
    }

    /// Has Docker fetch it from its registry.
    pub async fn pull(&self, image: &str) -> Result<(), String> {
        self.pull_for(image, None).await
    }

    /// The same for a platform such as `linux/amd64`, or else for this Docker's own.
    ///
    /// # Errors
    /// What Docker or the registry says.
    pub async fn pull_for(&self, image: &str, platform: Option<&str>) -> Result<(), String> {
        self.pull_as(image, platform, None).await
    }

    /// The same with a login for the image's registry.
    ///
    /// # Errors
    /// As [`Self::pull_for`].
    pub async fn pull_as(
        &self,
        image: &str,
        platform: Option<&str>,
        login: Option<Login>,
    ) -> Result<(), String> {
        let mut client = connect(&self.0).await?;
        if let Some(login) = &login {
            client = login.authorize(client, registry::of(image));
        }
        let from_image = Some(with_tag(image));
        let options = CreateImageOptions {
            from_image,
            platform: platform.unwrap_or_default().to_owned(),
            ..Default::default()
        };
        let mut said = Box::pin(client.create_image(Some(options), None, None));
        while let Some(said) = said.next().await {
            said.map_err(|error| registry_words(&error, login.as_ref()))?;
        }
        Ok(())
    }
}

/// What Docker or a registry said, without the secret of the login that it was sent.
fn registry_words(error: &Error, login: Option<&Login>) -> String {
    login.map_or_else(|| words(error), |login| login.redact(&words(error)))
}

/// Without a tag Docker would fetch, or give, all that there are.
pub(super) fn with_tag(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or_default();
    if last.contains([':', '@']) { image.to_owned() } else { format!("{image}:latest") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_tag_is_pulled_or_given_and_never_all() {
        for (given, asked) in [
            ("postgres", "postgres:latest"),
            ("postgres:17", "postgres:17"),
            ("host:5000/a/b", "host:5000/a/b:latest"),
            ("host:5000/a/b@sha256:00", "host:5000/a/b@sha256:00"),
        ] {
            assert_eq!(with_tag(given), asked);
        }
    }

    #[test]
    fn creation_times_are_compared_across_time_zones() {
        for text in
            ["1970-01-02T00:00:00.5Z", "1970-01-02T01:30:00.5+01:30", "1970-01-01T19:00:00.5-05:00"]
        {
            assert_eq!(created(text), Some(86_400_500), "{text}");
        }
        assert_eq!(created(""), None);
    }

    #[test]
    fn a_digest_that_is_the_id_counts_only_if_the_image_may_have_been_pulled() {
        let hub = format!("{}/library/app", registry::DEFAULT);
        for (digest, source, reports_origin, expected) in [
            ("app@sha256:bb", None, true, (true, true)),
            ("app@sha256:aa", Some(hub.as_str()), true, (true, true)),
            ("app@sha256:aa", Some("host.test/other"), true, (false, false)),
            ("app@sha256:aa", None, true, (false, false)),
            ("app@sha256:aa", None, false, (true, false)),
        ] {
            let found = serde_json::json!({
                "Id": "sha256:aa", "Architecture": "amd64", "RepoDigests": [digest],
                "Identity": {"Pull": [{"Repository": source}]},
            });
            let found = serde_json::from_value(found).expect("an image");
            let details = ImageDetails::new("app:1", found, reports_origin).expect("complete");
            assert_eq!((details.identity.digest.is_some(), details.is_pulled), expected);
        }
    }
}
