//! Changes a node between a full node and a witness, which only votes. Pure.

use flocker_api::{ApiError, ErrorCode};
use flocker_base::VolumeId;
use flocker_gossip::map::{Edit, MapView, NodeChange};
use flocker_gossip::model::NodeSpec;

/// Most volumes that an error names.
const NAMED: usize = 5;

/// What has to be written so that a node that the map lists is what it was started as.
/// `stored` are the volumes on its disk: a new replica can have the data before its map has the placement.
///
/// # Errors
/// If it is to be a witness and holds copies: nobody would keep them.
pub fn change(
    view: &MapView,
    listed: &NodeSpec,
    witness: bool,
    stored: &[VolumeId],
) -> Result<Vec<Edit>, ApiError> {
    if listed.witness == witness {
        return Ok(Vec::new());
    }
    let held: Vec<&str> = view
        .volumes()
        .filter(|volume| {
            let placement = view.placement(&volume.spec.id);
            let copies = placement.map_or(&volume.spec.birth.replicas, |p| &p.replicas);
            copies.contains(&listed.store) || stored.contains(&volume.spec.id)
        })
        .map(|volume| volume.spec.name.as_str())
        .collect();
    if !witness || held.is_empty() {
        return Ok(vec![Edit::ChangeNode(listed.store, NodeChange::Witness(witness))]);
    }
    let mut names = held.iter().take(NAMED).copied().collect::<Vec<_>>().join(", ");
    if held.len() > NAMED {
        names.push_str(&format!(" and {} more", held.len() - NAMED));
    }
    let text =
        format!("{} cannot become a witness: it holds replicas of volumes ({names})", listed.name);
    Err(ApiError::new(ErrorCode::Usage, text).hint(format!(
        "start it without --witness; or run 'flocker node rm {}' on another node to recreate its \
         replicas elsewhere, then join it as a new node with another --state-dir",
        listed.name
    )))
}
