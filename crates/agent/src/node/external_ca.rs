//! Reads a certificate issued by an external authority from the operator's files. They are never
//! written, and their keys are never copied.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use flocker_base::{StoreId, WallTime};
use flocker_gossip::identity::outside::MAX_PEM_BYTES;
use flocker_gossip::identity::{NodeIdentity, Outside, OutsideCluster};
use flocker_gossip::sealing::SealingKey;
use flocker_protocol::config::OutsideFiles;
use zeroize::Zeroizing;

/// Reads and checks the files.
pub(crate) fn read(files: &OutsideFiles, store: StoreId, now: WallTime) -> Result<Outside> {
    let authority = content(&files.ca_cert)?;
    let chain = content(&files.cert)?;
    let key = content(&files.key)?;
    let mode = std::fs::metadata(&files.key).map(|m| m.mode()).unwrap_or_default();
    if mode & 0o077 != 0 {
        tracing::warn!(
            file = %files.key.display(),
            "other users can read this node's private key: restrict it with chmod 600"
        );
    }
    Outside::read(&authority, &chain, &key, store, now).with_context(|| {
        format!(
            "cannot use the certificate in {} with the CA in {}",
            files.cert.display(),
            files.ca_cert.display()
        )
    })
}

/// The key for secrets, from its file.
pub(crate) fn sealing_key(path: &Path) -> Result<SealingKey, String> {
    let read = content(path).map_err(|error| format!("{error:#}"))?;
    SealingKey::from_file(&read).map_err(|error| format!("{}: {error}", path.display()))
}

/// The identity that the folder has, if it has one: with the certificate that is given, where the
/// authority is outside.
pub(crate) fn find(
    folder: &Path,
    given: Option<&Outside>,
    store: StoreId,
) -> Result<Option<NodeIdentity>> {
    let own = NodeIdentity::load(folder)?;
    let kept = OutsideCluster::load(folder)?;
    let (given, kept) = match (given, kept) {
        (None, None) => return Ok(own),
        (Some(_), None) if own.is_none() => return Ok(None),
        (Some(_), None) => bail!(
            "this node's cluster has its own certificate authority and renews certificates \
             automatically: omit --ca-cert, --cert and --key, or use another --state-dir for a \
             new node"
        ),
        (None, Some(_)) => bail!(
            "this node's certificate was issued by an external CA: specify --ca-cert, --cert and \
             --key again"
        ),
        (Some(given), Some(kept)) => (given, kept),
    };
    if given.authority_cert != kept.authority_cert {
        bail!(
            "the CA in --ca-cert is not the CA of this node's cluster {}: specify the one that \
             the node joined with; flocker cannot replace a cluster's CA yet",
            kept.cluster.short()
        );
    }
    if kept.store != store {
        bail!(
            "{} belongs to store {}, but the state next to it belongs to store {}: they come \
             from different nodes; restore the matching files",
            folder.join("outside").display(),
            kept.store.short(),
            store.short()
        );
    }
    Ok(Some(NodeIdentity::outside(kept.cluster, store, given.clone())))
}

fn content(path: &Path) -> Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::new());
    let most = u64::try_from(MAX_PEM_BYTES).unwrap_or(u64::MAX);
    File::open(path)
        .and_then(|file| file.take(most + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", path.display()))?;
    if bytes.len() > MAX_PEM_BYTES {
        bail!(
            "{} is larger than {MAX_PEM_BYTES} bytes: it is not a certificate or key",
            path.display()
        );
    }
    Ok(bytes)
}
