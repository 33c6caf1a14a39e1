//! Copies of earlier snapshots and of branches, for the backend in memory.

use std::io::Read;

use super::line::{Branch, Kept, Memory};
use super::tree::encoded;
use crate::backend::history::{Destination, insert};
use crate::error::{BackendError, Result};
use crate::model::{BranchInfo, Guid, SnapshotInfo, StreamHeader, lineage_of};

/// Reads a stream to its end, and decodes it.
pub(super) fn read(header: &StreamHeader, input: &mut dyn Read) -> Result<Kept> {
    let volume = header.snapshot.volume;
    let mut bytes = Vec::new();
    let read = input.take(header.length.saturating_add(1)).read_to_end(&mut bytes);
    read.map_err(|source| BackendError::Cut { volume, at: 0, source })?;
    let is_intact = blake3::hash(&bytes).as_bytes().as_slice() == header.detail;
    let tree = postcard::from_bytes(&bytes).ok().filter(|_| is_intact);
    let why = "it does not match its checksum".to_owned();
    let tree = tree.ok_or(BackendError::BadStream { volume, why })?;
    Ok(Kept { info: header.snapshot.clone(), tree })
}

impl Memory {
    pub(super) fn infos(&self) -> Vec<SnapshotInfo> {
        self.line.iter().map(|kept| kept.info.clone()).collect()
    }

    /// Describes the stream to a snapshot.
    pub(super) fn header(&self, kept: &Kept, base: Option<Guid>) -> Result<StreamHeader> {
        let bytes = encoded(kept.info.volume, &kept.tree)?;
        Ok(StreamHeader {
            snapshot: kept.info.clone(),
            base,
            lineage: lineage_of(&kept.info, &self.lineage),
            length: bytes.len() as u64,
            detail: blake3::hash(&bytes).as_bytes().to_vec(),
        })
    }

    pub(super) fn add_history(
        &mut self,
        header: &StreamHeader,
        to: &Destination,
        kept: Kept,
    ) -> Result<()> {
        to.check(header, &self.infos(), self.find(&kept.info.guid).is_some())?;
        let Destination::Branch { name, kept_at } = to else {
            insert(&mut self.line, kept, |kept| &kept.info);
            return Ok(());
        };
        if let Some(branch) = self.branches.iter_mut().find(|branch| branch.info.name == *name) {
            insert(&mut branch.info.snapshots, kept.info.clone(), |info| info);
            insert(&mut branch.snapshots, kept, |kept| &kept.info);
        } else {
            let info = BranchInfo {
                name: name.clone(),
                forked_from: kept.info.parent,
                kept_at: *kept_at,
                snapshots: vec![kept.info.clone()],
            };
            self.branches.push(Branch { info, snapshots: vec![kept] });
        }
        Ok(())
    }
}
