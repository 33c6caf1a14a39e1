//! The socket of a node's guard, without its process.

use std::io;
use std::path::Path;

use flocker_base::Incarnation;
use flocker_engine::guard::wire::{Reply, Request};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

/// Listens where the agent with this state directory looks for its guard. The future answers one agent at a time.
///
/// # Errors
/// If the socket cannot be created.
pub fn serve<F: FnMut(Incarnation, &Request) -> Reply>(
    state_dir: &Path,
    mut answer: F,
) -> io::Result<impl Future<Output = ()> + use<F>> {
    std::fs::create_dir_all(state_dir.join("guard"))?;
    let listener = UnixListener::bind(state_dir.join("guard/guard.sock"))?;
    Ok(async move {
        while let Ok((stream, _)) = listener.accept().await {
            attend(BufReader::new(stream), &mut answer).await.ok();
        }
    })
}

async fn attend(
    mut stream: BufReader<UnixStream>,
    answer: &mut impl FnMut(Incarnation, &Request) -> Reply,
) -> io::Result<()> {
    let mut agent = Incarnation::default();
    loop {
        let mut payload = vec![0; stream.read_u32_le().await? as usize];
        stream.read_exact(&mut payload).await?;
        let request = Request::from_payload(&payload).map_err(io::Error::other)?;
        if let Request::Hello(incarnation) = request {
            agent = incarnation;
        }
        stream.write_all(&answer(agent, &request).to_frame()).await?;
    }
}
