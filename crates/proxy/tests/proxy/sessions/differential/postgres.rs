//! Two ordinary PostgreSQL clients, and one that listens.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{Client, Random, Recipe, STEPS, Socket, Step};

const LISTENER: usize = 2;
const SETTINGS: [&str; 8] = [
    "SET work_mem = '1#MB'",
    "SET timezone = 'Etc/GMT+#'",
    "SET app.tenant = #",
    "SELECT enter('#')",
    "SELECT * FROM entering",
    "SET search_path = public, p#",
    "RESET ALL",
    "BEGIN; SET app.tenant = 9; ROLLBACK",
];

pub(super) struct Postgres(Socket);

#[derive(Debug)]
pub(super) enum Request {
    Query(String),
    Parse(&'static str, String),
    Run(&'static str),
    Close(&'static str),
}

fn message(kind: u8, body: &str) -> Vec<u8> {
    let length = u32::try_from(body.len() + 4).expect("short");
    [&[kind][..], &length.to_be_bytes(), body.as_bytes()].concat()
}

fn step(seed: u64, random: &mut Random) -> Step<Request> {
    let (client, number) = (random.below(2), random.below(3));
    let own =
        |text: &str| text.replace('@', &format!("s{seed}_")).replace('#', &number.to_string());
    let queries = |client, texts: &[&str]| {
        Step::new(client, texts.iter().map(|text| Request::Query(own(text))))
    };
    let name = ["", "a", "b"][random.below(3)];
    match random.below(24) {
        0..=2 => queries(client, &[random.pick(&SETTINGS)]),
        3..=5 => queries(
            client,
            &[
                "SELECT current_setting('work_mem'), current_setting('timezone'), current_setting('search_path'), \
            current_setting('app.' || 'tenant', true), current_setting('hidden.' || 'tenant', true), current_setting('viewed.' || 'tenant', true)",
            ],
        ),
        6 | 7 => queries(
            client,
            &["INSERT INTO @t (a, b) VALUES (#, 'Set password. Lettuces set seed; LOAD it')"],
        ),
        8 => queries(
            client,
            &[
                "BEGIN",
                "UPDATE @t SET a = a + 1",
                "SELECT 1 / #",
                random.pick(&["COMMIT", "ROLLBACK"]),
            ],
        ),
        9 => queries(
            client,
            &[
                "DECLARE c CURSOR WITH HOLD FOR SELECT a FROM @t ORDER BY a",
                "FETCH c",
                "FETCH c",
                "CLOSE c",
            ],
        ),
        10..=12 => {
            let text = random.pick(&[
                "SELECT * FROM @t ORDER BY a",
                "INSERT INTO @t (a) VALUES (#)",
                "SELECT count(*) FROM @u",
            ]);
            Step::new(client, [Request::Close(name), Request::Parse(name, own(text))]).closable(2)
        }
        13..=16 => Step::new(client, [Request::Run(name)]),
        17 => queries(client, &["ALTER TABLE @t ADD COLUMN c# int"]),
        18 if number == 0 => Step { pins: vec![0, 1], ..queries(LISTENER, &["DROP TABLE @u"]) },
        18 => queries(LISTENER, &["CREATE TABLE @u ()"]),
        19 if number == 0 => {
            queries(client, &[random.pick(&["CREATE TEMP TABLE mine ()", "PREPARE p AS SELECT 1"])])
                .pinning()
        }
        19 => queries(client, &["SELECT count(*) FROM mine"]),
        20 => queries(
            LISTENER,
            &[random.pick(&["LISTEN @0", "LISTEN @#", "UNLISTEN @#", "SELECT 1"])],
        ),
        _ => queries(client, &["NOTIFY @0, 'a#'; NOTIFY @1"]),
    }
}

impl Postgres {
    /// Up to `ReadyForQuery`. Notifications come first, because they may arrive before the query or after it.
    async fn reply(&mut self) -> Option<String> {
        let (mut notifications, mut rest) = (Vec::new(), Vec::new());
        loop {
            let kind = self.0.read_u8().await.ok()?;
            let mut body = vec![0; self.0.read_u32().await.ok()? as usize - 4];
            self.0.read_exact(&mut body).await.ok()?;
            match kind {
                // Without the sender's process, and without the tables' ids.
                b'A' => notifications.extend(&body[4..]),
                b'T' => rest.extend([b'T', body[1]]),
                b'E' => rest.extend(
                    body.split(|byte| *byte == 0)
                        .filter(|field| matches!(field, [b'C' | b'M', ..]))
                        .flatten(),
                ),
                _ => rest.extend([kind].iter().chain(&body)),
            }
            if kind == b'Z' {
                return Some([notifications, rest].concat().escape_ascii().to_string());
            }
        }
    }
}

impl Client for Postgres {
    type Request = Request;
    const RECIPE: &'static Recipe = &super::super::postgres::POSTGRES;
    const CLIENTS: usize = 3;

    fn sequence(seed: u64, random: &mut Random) -> Vec<Step<Request>> {
        let own = |text: &str| {
            Step::new(LISTENER, [Request::Query(text.replace('@', &format!("s{seed}_")))])
        };
        let mut steps =
            vec![own("CREATE TABLE @t (a int, b varchar(99)); CREATE TABLE @u (); LISTEN @0")];
        steps.extend((0..STEPS).map(|_| step(seed, random)));
        steps.push(own("SELECT * FROM @t ORDER BY a, b; DROP TABLE IF EXISTS @t, @u"));
        steps
    }

    async fn log_in(mut socket: Socket) -> Self {
        let startup = message(0, "\0\x03\0\0user\0trusted\0database\0postgres\0\0");
        socket.write_all(&startup[1..]).await.expect("write");
        let mut client = Self(socket);
        client.reply().await.expect("a login");
        client
    }

    async fn call(&mut self, request: &Request) -> Option<String> {
        let sync = message(b'S', "");
        let messages = match request {
            Request::Query(text) => vec![message(b'Q', &format!("{text}\0"))],
            Request::Parse(name, text) => {
                vec![message(b'P', &format!("{name}\0{text}\0\0\0")), sync]
            }
            Request::Run(name) => {
                vec![
                    message(b'B', &format!("\0{name}\0\0\0\0\0\0\0")),
                    message(b'E', "\0\0\0\0\0"),
                    sync,
                ]
            }
            Request::Close(name) => vec![message(b'C', &format!("S{name}\0")), sync],
        };
        self.0.write_all(&messages.concat()).await.ok()?;
        self.reply().await
    }
}
