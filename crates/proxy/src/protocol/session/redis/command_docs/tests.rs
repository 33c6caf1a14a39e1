//! Descriptions of commands, made up and from a real server.

use std::time::Duration;

use bytes::BytesMut;
use tokio::net::UnixStream;
use tokio::process::Command;

use super::*;
use crate::protocol::Side;
use crate::service::blocking_commands::ASSUMED;

/// Encodes words as strings, and those between `[` and `]` as an array.
fn encode(text: &str) -> Vec<u8> {
    let mut open = vec![Vec::<String>::new()];
    for word in text.split_whitespace() {
        let value = match word {
            "[" => {
                open.push(Vec::new());
                continue;
            }
            "]" => {
                let items = open.pop().expect("an array");
                format!("*{}\r\n{}", items.len(), items.concat())
            }
            _ => format!("${}\r\n{word}\r\n", word.len()),
        };
        open.last_mut().expect("a value").push(value);
    }
    open[0].concat().into_bytes()
}

#[test]
fn a_timeout_is_found_where_its_place_is_certain() {
    let key = "[ name source type key ]";
    let keys = "[ name key type key flags [ multiple ] ]";
    let side =
        "[ type oneof arguments [ [ type pure-token token A ] [ type pure-token token B ] ] ]";
    let count = "[ name count type integer token COUNT ]";
    let option = "[ type block flags [ optional ] ]";
    let timeout = "[ name timeout type double ]";
    for (group, arguments, expected) in [
        // `BLMOVEM`, `BZMOVE` and `BLPOP`.
        ("list", vec![key, key, side, side, timeout, option], Some(TimeoutAt::Index(5))),
        ("sorted-set", vec![key, key, side, timeout], Some(TimeoutAt::Index(4))),
        ("list", vec![keys, timeout], Some(TimeoutAt::End)),
        ("list", vec![keys, timeout, option], None),
        ("list", vec![key, count, timeout, option], None),
        ("list", vec![key, "[ name timeout type double flags [ optional ] ]"], None),
        ("list", vec![key, "[ name timeout type integer ]"], None),
        ("generic", vec![timeout], None),
        ("module", vec![key, timeout], None),
    ] {
        let docs = format!("[ bnew [ group {group} arguments [ {} ] ] ]", arguments.join(" "));
        let expected = Vec::from_iter(expected.map(|at| (b"BNEW".to_vec(), at)));
        assert_eq!(parse(&encode(&docs)), Some(expected), "{docs}");
    }
}

#[test]
fn a_server_is_never_asked_to_describe_all_of_its_commands() {
    let refusal = b"-NOPERM no permissions\r\n";
    assert_eq!((request(refusal), parse(refusal)), (None, None));
    assert_eq!(request(&encode("[ ts.read ]")), None);
    let many = request(&encode(&format!("[ {} ]", "blpop ".repeat(100)))).expect("a request");
    assert_eq!(resp::items(&many).count(), 2 + MAX_COMMANDS);
}

#[tokio::test]
async fn a_real_server_describes_the_assumed_commands_in_both_protocols_as_root() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut command = Command::new("redis-server");
    command.args(["--port", "0", "--unixsocket", "socket", "--save", ""]);
    let mut process = command.current_dir(&directory).kill_on_drop(true).spawn().expect("Redis");
    let io = loop {
        if let Ok(io) = UnixStream::connect(directory.path().join("socket")).await {
            break io;
        }
        assert!(process.try_wait().expect("a status").is_none(), "Redis has exited");
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    let mut server = Side { io, read: BytesMut::new() };
    let mut call = async |command: Vec<u8>| {
        server.say(&command).await.expect("write");
        server.next(resp::whole).await.expect("a reply").1
    };
    for version in ["2", "3"] {
        call(resp::command(&["HELLO", version])).await;
        let request = request(&call(resp::command(&LIST)).await).expect("names");
        let described = parse(&call(request).await).expect("descriptions");
        for (name, at) in ASSUMED {
            assert!(described.contains(&(name.into(), at)), "{name}: {described:?}");
        }
        assert!(described.iter().all(|(name, _)| !name.starts_with(b"WAIT")));
    }
}
