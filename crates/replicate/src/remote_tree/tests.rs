//! A client and a server connected by an in-memory stream.

use std::sync::Arc;

use async_trait::async_trait;
use flocker_base::{Epoch, Name, WallTime};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::*;
use crate::backend::Backend;
use crate::backend::memory::MemoryBackend;
use crate::hooks::Still;

const V: VolumeId = VolumeId::from_bytes([9; 16]);
const PEER: StoreId = StoreId::from_bytes([1; 16]);

#[derive(Debug)]
struct Near {
    backend: Arc<dyn Backend>,
    serving: Mutex<JoinSet<()>>,
}

#[async_trait]
impl Transport for Near {
    async fn open(&self, _: StoreId) -> io::Result<Box<dyn Stream>> {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let backend = self.backend.clone();
        let serve = async move { drop(serve(backend, |_, _| (), Box::new(far)).await) };
        self.serving.lock().expect("lock").spawn(serve);
        Ok(Box::new(near))
    }

    fn region_of(&self, _peer: StoreId) -> Option<Name> {
        None
    }
}

fn near() -> (Near, Vec<u8>) {
    let backend = MemoryBackend::new().expect("backend");
    backend.create(V).expect("create");
    let live = backend.promote(V).expect("promote");
    let content: Vec<u8> = (0..1_000_000_u32).map(|n| n.to_le_bytes()[1]).collect();
    std::fs::write(live.join("large"), &content).expect("write");
    std::fs::create_dir(live.join("many")).expect("folder");
    for number in 0..2000 {
        std::fs::write(live.join(format!("many/{number:04}")), "x").expect("write");
    }
    let now = WallTime::from_millis(1);
    backend.snapshot(V, Epoch::new(0, 1), now, [1; 16], &Still).expect("snapshot");
    (Near { backend: Arc::new(backend), serving: Mutex::default() }, content)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_nodes_snapshot_is_looked_into_as_ones_own() {
    let (near, content) = near();
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || {
        let own = near.backend.open(V, [1; 16]).expect("opens");
        let tree = RemoteTree::open(&runtime, &near, PEER, V, [1; 16]).expect("opens");
        assert_eq!(tree.look(b"large").expect("look"), own.look(b"large").expect("look"));
        assert_eq!(tree.look(b"../x").expect("look"), None);
        let mut read = Vec::new();
        assert_eq!(tree.read(b"large", 10, &mut read).expect("read"), 999_990);
        assert!(read == content[10..], "the bytes are the same");
        for (offset, most, len) in [(0, 5, 5), (500_000, 300_000, 300_000), (999_999, 9, 1)] {
            let piece = tree.piece(b"large", offset, most).expect("a piece");
            let from = usize::try_from(offset).expect("small");
            assert!(piece == content[from..][..len], "{offset}: {}", piece.len());
            assert_eq!(own.piece(b"large", offset, most).expect("a piece"), piece);
        }
        assert_eq!(tree.piece(b"large", 2_000_000, 5).expect("none"), [] as [u8; 0]);
        let refused = tree.read(b"none", 0, &mut read);
        assert!(matches!(refused, Err(BackendError::NotThere { .. })), "{refused:?}");
        let mut differs = 0;
        let mut count = |_: crate::file_tree::Difference<'_>| {
            differs += 1;
            std::ops::ControlFlow::Continue(())
        };
        crate::file_tree::diff(&tree, &*own, &mut count).expect("diff");
        assert_eq!(differs, 0, "all pages came");
        let unknown = RemoteTree::open(&runtime, &near, PEER, V, [2; 16]).expect_err("refused");
        assert!(unknown.to_string().contains("has no snapshot 02020202"), "{unknown}");
    })
    .await
    .expect("done");
}

#[tokio::test]
async fn noise_ends_the_look_and_nothing_else() {
    let (near, _) = near();
    for noise in
        [&b"GET / HTTP/1.1\r\n\r\n"[..], &[255; 64], &[1, 0, 0, 0, 1, 99], &[4, 0, 0, 0, 2]]
    {
        let mut stream = near.open(PEER).await.expect("opens");
        stream.write_all(noise).await.expect("writes");
        stream.shutdown().await.expect("shuts");
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await.expect("ends");
        assert!(rest.len() < 200, "{noise:?}");
    }
}
