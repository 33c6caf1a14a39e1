//! What status says of the volumes with a `writer` whose readers do not get what it writes.

use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::MapView;
use flocker_records::annotations::MIRROR;
use flocker_records::mirrors;

pub(super) fn findings(view: &MapView) -> Vec<Finding> {
    let written = view.services().flat_map(|service| mirrors::written_by(view, service));
    let finding = |(key, _): (mirrors::Key, String)| {
        let problem = MIRROR.readable(view, &key)?.problem?;
        let (project, volume) = key;
        let text = format!("volume {volume} of project {project} is not copied to its readers");
        let id = Kind::ReplicaLagging.of_item(format!("{project}/{volume}"));
        Some(Finding::warning(id, text).reason(&problem))
    };
    written.filter_map(finding).collect()
}
