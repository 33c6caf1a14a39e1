//! Refuses to drain a node whose agent is too old to take its containers' own files along.

use flocker_api::{ApiError, ErrorCode, LocalData};
use flocker_base::Name;

use super::machine::is_older;
use super::plan::Pending;

/// The first release whose moves carry such files.
const CARRYING_RELEASE: &str = "0.6.0";

pub(super) async fn check(next: &Pending<'_>) -> Result<(), ApiError> {
    if next.node.version.as_deref().is_some_and(|version| !is_older(version, CARRYING_RELEASE)) {
        return Ok(());
    }
    let containers = next.machine.client().local_data().await?.containers;
    refusal(&next.node.name, &containers).map_or(Ok(()), Err)
}

fn refusal(node: &Name, containers: &[LocalData]) -> Option<ApiError> {
    let describe = |data: &LocalData| {
        let paths = [&data.path].into_iter().chain(&data.other_paths);
        let paths: Vec<_> = paths.map(|path| path.escape_debug().to_string()).collect();
        format!("{} ({})", data.service, paths.join(", "))
    };
    let lost: Vec<_> = containers.iter().filter(|data| data.node == *node).map(describe).collect();
    (!lost.is_empty()).then(|| {
        let text = format!(
            "the release on {node} discards these files outside volumes in a drain: {}",
            lost.join("; ")
        );
        ApiError::new(ErrorCode::CannotPlace, text)
            .hint("save those that you need with 'flocker cp', then add --discard-files")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_on_the_node_itself_are_named() {
        let name = |text: &str| Name::new(text).unwrap();
        let mut web = LocalData::new(name("web"), name("eu-1"), "/app".to_owned(), 1);
        web.other_paths.push("/srv".to_owned());
        let containers = [web, LocalData::new(name("db"), name("eu-2"), "/tmp".to_owned(), 1)];
        let error = refusal(&name("eu-1"), &containers).unwrap();
        assert!(error.message.ends_with("in a drain: web (/app, /srv)"), "{error}");
        assert!(refusal(&name("eu-3"), &containers).is_none());
    }
}
