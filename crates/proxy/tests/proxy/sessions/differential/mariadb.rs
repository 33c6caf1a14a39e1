//! Three MariaDB clients, with text queries and prepared statements.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{Client, Random, Recipe, STEPS, Socket, Step};

/// `CONNECT_WITH_DB`, `PROTOCOL_41`, `TRANSACTIONS`, `SECURE_CONNECTION` and `PLUGIN_AUTH`.
const CAPABILITIES: u32 = 0x8 | 0x200 | 0x2000 | 0x8000 | 0x8_0000;

pub(super) struct MariaDb {
    socket: Socket,
    /// The ids of its prepared statements.
    statements: [Option<Vec<u8>>; 2],
}

#[derive(Debug)]
pub(super) enum Request {
    Query(String),
    Prepare(usize, String),
    Execute(usize, u8),
}

fn step(seed: u64, random: &mut Random) -> Step<Request> {
    let (client, number, slot) = (random.below(2), random.below(5), random.below(2));
    let own = |text: &str| text.replace('$', &seed.to_string()).replace('#', &number.to_string());
    let queries =
        |texts: &[&str]| Step::new(client, texts.iter().map(|text| Request::Query(own(text))));
    match random.below(20) {
        0..=3 => queries(&[random.pick(&[
            "SET time_zone = '+0#:00'",
            "SET div_precision_increment = #",
            "SET lc_time_names = 'de_DE'",
            "SET time_zone = DEFAULT, sql_select_limit = 10#",
            "DO LAST_INSERT_ID(#)",
        ])]),
        4..=6 => queries(&[
            "SELECT FROM_UNIXTIME(0), 1 / 3, MONTHNAME('2020-03-01'), @@sql_select_limit, LAST_INSERT_ID(), DATABASE()",
        ]),
        7 | 8 => {
            queries(&["INSERT INTO shop.rows VALUES ($, #, 0, 'set @a; LOCK TABLES, row_count()')"])
        }
        9 => queries(&[
            "BEGIN",
            "UPDATE shop.rows SET n = n + 1 WHERE seed = $",
            "SELECT nothing",
            random.pick(&["COMMIT", "ROLLBACK"]),
        ]),
        10 | 11 => {
            let text = random.pick(&[
                "SELECT SUM(n) + ? FROM shop.rows WHERE seed = $",
                "UPDATE shop.rows SET n = n + ? WHERE seed = $",
            ]);
            Step::new(client, [Request::Prepare(slot, own(text))])
        }
        12..=16 => {
            Step::new(client, [Request::Execute(slot, u8::try_from(number).expect("small"))])
        }
        17 if number < 2 => queries(&[random.pick(&[
            "SET @a = #",
            "CREATE TEMPORARY TABLE shop.mine (a int) ENGINE = MEMORY",
            "USE other",
            "SELECT ROW_COUNT()",
        ])])
        .pinning(),
        _ => queries(&[random.pick(&["SELECT @a", "SELECT COUNT(*) FROM shop.mine"])]),
    }
}

impl MariaDb {
    async fn send(&mut self, number: u8, payload: &[u8]) -> Option<()> {
        let [low, middle, high, ..] = payload.len().to_le_bytes();
        self.socket.write_all(&[&[low, middle, high, number], payload].concat()).await.ok()
    }

    async fn packet(&mut self) -> Option<Vec<u8>> {
        let mut payload = vec![0; (self.socket.read_u32_le().await.ok()? & 0xff_ffff) as usize];
        self.socket.read_exact(&mut payload).await.ok().map(|_| payload)
    }

    /// The packets of so many lists.
    async fn lists(&mut self, mut count: usize) -> Option<Vec<u8>> {
        let mut all = Vec::new();
        while count > 0 {
            let packet = self.packet().await?;
            count = if packet[0] == 0xff { 0 } else { count - usize::from(packet[0] == 0xfe) };
            // The status at the end of a list says whether an index was used, which depends on other sequences.
            all.extend(if packet[0] == 0xfe { &packet[..3] } else { &packet });
        }
        Some(all)
    }
}

impl Client for MariaDb {
    type Request = Request;
    const RECIPE: &'static Recipe = &super::super::mariadb::MARIADB;
    const CLIENTS: usize = 3;

    fn sequence(seed: u64, random: &mut Random) -> Vec<Step<Request>> {
        let mut steps: Vec<_> = (0..STEPS).map(|_| step(seed, random)).collect();
        let rows = format!("FROM shop.rows WHERE seed = {seed}");
        steps.push(Step::new(
            2,
            [format!("SELECT * {rows} ORDER BY id"), format!("DELETE {rows}")].map(Request::Query),
        ));
        steps
    }

    async fn log_in(socket: Socket) -> Self {
        let mut client = Self { socket, statements: [None, None] };
        client.packet().await.expect("a greeting");
        let login = [
            &CAPABILITIES.to_le_bytes()[..],
            &[0, 0, 0, 1, 45],
            &[0; 23],
            b"trusted\0\0shop\0mysql_native_password\0",
        ];
        client.send(1, &login.concat()).await.expect("write");
        assert_eq!(client.packet().await.expect("a login")[0], 0);
        // Without gap locks the sequences do not meet.
        let isolation =
            Request::Query("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED".to_owned());
        client.call(&isolation).await.expect("a reply");
        client
    }

    async fn call(&mut self, request: &Request) -> Option<String> {
        let payload = match request {
            Request::Query(text) => [b"\x03", text.as_bytes()].concat(),
            Request::Prepare(_, text) => [b"\x16", text.as_bytes()].concat(),
            Request::Execute(slot, value) => {
                let Some(id) = &self.statements[*slot] else { return Some(String::new()) };
                [b"\x17", &id[..], &[0, 1, 0, 0, 0, 0, 1, 1, 0, *value]].concat()
            }
        };
        self.send(0, &payload).await?;
        let first = self.packet().await?;
        let reply = match (request, first[0]) {
            (Request::Prepare(slot, _), 0) => {
                self.statements[*slot] = Some(first[1..5].to_vec());
                self.lists(usize::from(first[5] > 0) + usize::from(first[7] > 0)).await?
            }
            (_, 0 | 0xff) => first,
            _ => self.lists(2).await?,
        };
        Some(reply.escape_ascii().to_string())
    }
}
