//! Commands with a terminal in real containers.

use flocker::engine::Order;
use flocker::engine::beside::{Input, Window};

use super::*;
use crate::engine::heard;

#[tokio::test(flavor = "multi_thread")]
async fn output_continues_after_the_end_of_a_terminals_input() {
    let (dockerd, folder) = (Dockerd::start().await, Sandbox::new());
    let (engine, wanted) = (dockerd.engine(folder.path()), scripted(folder.path(), 1, SERVE));
    engine.start(&wanted).await.expect("starts");
    let command = ["sh", "-c", "read line; echo after the end; exit 7"].map(String::from).into();
    let order = Order { command, terminal: Some(Window { rows: 24, columns: 80 }) };
    let mut attached = engine.attach(wanted.service, &order).await.expect("runs");
    attached.input.send(Input::End).await.expect("it accepts input");
    let (output, _, ended) = heard(&mut attached).await;
    assert_eq!((output.as_str(), ended), ("after the end\r\n", Some(Ended::Code(7))));
    engine.kill(wanted.service).await.expect("kills");
    nothing_is_left(&dockerd, &folder).await;
}
