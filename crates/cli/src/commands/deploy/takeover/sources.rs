//! Tells the writable relative paths that hold the project's own files from those that hold its data.
//! A takeover moves only the data away.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use flocker_manifest::loader::Build;
use flocker_manifest::project::{Origin, Project, VolumeSource};
use flocker_protocol::compose::set_aside::is_configuration;
use tokio::process::Command;

const GIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The paths that the next deployment reads, or that the user keeps in Git. `inputs` are the files that
/// the loader has read.
pub(crate) async fn find(
    project: &Project,
    builds: &[Build],
    inputs: &[PathBuf],
    directory: &Path,
) -> BTreeSet<String> {
    let mut needed = vec![directory];
    needed.extend(inputs.iter().map(PathBuf::as_path));
    needed.extend(project.storage.files.iter().filter_map(|mount| path_of(&mount.files.origin)));
    for Build { arguments, .. } in builds {
        let dockerfile = arguments.iter().find_map(|word| word.strip_prefix("--file="));
        let context = arguments.last().map(String::as_str);
        needed.extend(dockerfile.into_iter().chain(context).map(Path::new));
    }
    let mut sources = BTreeSet::new();
    for (key, relative) in &project.storage.local_paths {
        let Some(VolumeSource::Local(files)) = project.storage.volumes.get(key) else { continue };
        let Some(path) = path_of(&files.origin) else { continue };
        if is_configuration(path)
            || needed.iter().any(|needed| needed.starts_with(path))
            || is_tracked(path).await
        {
            sources.insert(relative.clone());
        }
    }
    sources
}

fn path_of(origin: &Origin) -> Option<&Path> {
    match origin {
        Origin::Path(path) => Some(path),
        Origin::Content(_) => None,
    }
}

/// Whether Git tracks a file there, other than a placeholder such as `.gitkeep` or a README. In doubt it does.
async fn is_tracked(path: &Path) -> bool {
    let Some(checkout) = path.ancestors().skip(1).find(|above| above.join(".git").exists()) else {
        return false;
    };
    let mut git = Command::new("git");
    git.args(["--literal-pathspecs", "ls-files", "-z", "--"]).arg(path).current_dir(checkout);
    // Git refuses to read another user's checkout as root, because its settings can run programs.
    if rustix::process::geteuid().is_root()
        && let Ok(owner) = checkout.metadata()
        && owner.uid() != 0
    {
        git.uid(owner.uid()).gid(owner.gid()).env_remove("HOME");
    }
    let listing = git.stdin(Stdio::null()).kill_on_drop(true).output();
    match tokio::time::timeout(GIT_TIMEOUT, listing).await {
        Ok(Ok(output)) if output.status.success() => {
            let files = output.stdout.split(|byte| *byte == 0);
            let mut names = files.filter_map(|file| file.rsplit(|byte| *byte == b'/').next());
            names.any(|name| {
                !(name.is_empty() || name.starts_with(b".") || name.starts_with(b"README"))
            })
        }
        // Nobody uses Git on this machine.
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => false,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use flocker_manifest::loader::{self, Loaded, Options};

    use super::*;

    #[tokio::test]
    async fn only_paths_that_hold_nothing_but_data_may_be_moved() {
        let top = tempfile::tempdir().unwrap();
        let script = "mkdir app settings keys src uploads logs
            touch app/Dockerfile settings/app.env keys/key src/main.py uploads/photo logs/.gitkeep logs/README.md
            touch nginx.conf app.db
            echo 'services:
              web:
                build: ./app
                env_file: settings/app.env
                secrets: [key]
                volumes: [./app:/a, ./settings:/b, ./keys:/c, ./src:/d, ./uploads:/e, ./logs:/f,
                  ./nginx.conf:/g, ./app.db:/h]' >compose.yaml
            echo 'secrets: {key: {file: keys/key}}' >>compose.yaml
            git init -q && git add src logs";
        let shell = Command::new("sh").args(["-ec", script]).current_dir(&top).status();
        assert!(shell.await.unwrap().success());
        let options = Options {
            directory: top.path().to_owned(),
            project_name: Some("shop".to_owned()),
            ..Options::default()
        };
        let (loaded, _, details) = loader::load_with_details(&options).unwrap();
        let Loaded::Project(project, builds) = loaded else { panic!("it is a project") };
        let found = find(&project, &builds, &details.inputs, top.path()).await;
        assert_eq!(Vec::from_iter(found), ["app", "keys", "nginx.conf", "settings", "src"]);
    }
}
