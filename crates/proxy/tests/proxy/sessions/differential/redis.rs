//! Two ordinary Redis clients, a producer, a blocked worker and a subscriber.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};

use super::{Client, Random, Recipe, STEPS, Socket, Step};

const PRODUCER: usize = 2;
const WORKER: usize = 3;
const SUBSCRIBER: usize = 4;

pub(super) struct Redis(Socket);

/// Commands, separated by `;`, and how many values are read after them.
#[derive(Debug)]
pub(super) struct Request(String, usize);

fn calls<const N: usize>(client: usize, texts: [&str; N]) -> Step<Request> {
    Step::new(client, texts.map(|text| Request(text.to_owned(), text.split(';').count())))
}

/// What the generator has to know of the steps so far.
#[derive(Default)]
struct Model {
    scripts: Vec<String>,
    /// The ordinary clients that a move may close.
    is_pinned: [bool; 2],
    /// The command that serves the blocked worker.
    wake: Option<&'static str>,
    channels: BTreeSet<&'static str>,
    has_pattern: bool,
    unread: usize,
}

impl Model {
    fn ordinary(&mut self, seed: u64, random: &mut Random) -> Step<Request> {
        let (client, number) = (random.below(2), random.below(3));
        match random.below(14) {
            0 => calls(client, [&format!("SELECT {}", number % 2)]),
            1 => calls(client, [&format!("CLIENT SETNAME name{number}")]),
            2 => calls(client, [&format!("HELLO {}", 2 + number % 2)]),
            3 => calls(
                client,
                [
                    "MULTI",
                    "INCR @n",
                    "RPUSH @list a",
                    "BLPOP @nothing 0",
                    random.pick(&["EXEC", "DISCARD"]),
                ],
            ),
            4 => calls(client, ["WATCH @n", "GET @n", "MULTI;INCR @n;EXEC"]),
            5 | 6 => {
                let text = format!("return(redis.call('INCRBY',KEYS[1],{number})+{seed})");
                self.scripts.push(
                    HEXLOWER.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes()).as_ref()),
                );
                let forms = [format!("EVAL {text} 1 @n"), format!("SCRIPT LOAD {text}")];
                calls(PRODUCER, [&forms[random.below(2)]])
            }
            7 | 8 if !self.scripts.is_empty() => {
                let digest = &self.scripts[random.below(self.scripts.len())];
                let run = format!("EVALSHA {digest} 1 @n");
                let queue = format!("MULTI;DECR @n;{run}");
                match random.below(4) {
                    0 => calls(client, [&run]),
                    1 => calls(client, [&format!("SCRIPT EXISTS {digest}"), &queue, "EXEC"])
                        .closable(2),
                    2 => calls(PRODUCER, [&queue, "EXEC"]),
                    // The script may have come through another node, and a transaction leaves no way to ask for it.
                    _ => Step { relies_on: Some(PRODUCER), ..calls(client, [&queue, "EXEC"]) },
                }
            }
            9 if number == 0 => {
                self.is_pinned[client] = true;
                calls(client, ["MULTI;SELECT 1;EXEC"]).pinning()
            }
            _ => {
                let commands = [
                    "INCR @n",
                    "GET @n",
                    "LPOP @list",
                    "RPUSH @list b",
                    "INCR @list",
                    "CLIENT GETNAME",
                    "GET @nothing",
                    "BLPOP @list 0.01",
                ];
                let commands = &[(); 3].map(|()| random.pick(&commands))[..=number];
                if self.is_pinned[client] {
                    // A close may fall between two commands of a pipeline, and a request cannot be repeated in part.
                    Step::new(client, commands.iter().map(|text| Request((*text).to_owned(), 1)))
                        .closable(commands.len())
                } else {
                    calls(client, [&commands.join(";")])
                }
            }
        }
    }

    fn work(&mut self, random: &mut Random) -> Vec<Step<Request>> {
        if let Some(wake) = self.wake.take() {
            return vec![calls(PRODUCER, [wake]), Step::new(WORKER, [Request(String::new(), 2)])];
        }
        let (wait, wake) = [
            ("BLPOP @jobs 0", "RPUSH @jobs job"),
            ("BLMOVE @jobs @done LEFT RIGHT 600", "RPUSH @jobs job"),
            ("BZPOPMIN @timers 600.5", "ZADD @timers 1 job"),
            ("XREADGROUP GROUP all one BLOCK 0 STREAMS @stream >", "XADD @stream 1-* a b"),
        ][random.below(4)];
        self.wake = Some(wake);
        vec![Step::new(WORKER, [Request(format!("{wait};INCR @worked"), 0)])]
    }

    fn broadcast(&mut self, random: &mut Random) -> Step<Request> {
        let channel = random.pick(&["@a", "@b"]);
        let command = match random.below(8) {
            0 | 1 => {
                self.channels.insert(channel);
                format!("SUBSCRIBE {channel}")
            }
            2 => {
                self.channels.remove(channel);
                format!("UNSUBSCRIBE {channel}")
            }
            3 => {
                self.has_pattern = !self.has_pattern;
                if self.has_pattern { "PSUBSCRIBE @*" } else { "PUNSUBSCRIBE" }.to_owned()
            }
            4 => "PING".to_owned(),
            _ => {
                self.unread +=
                    usize::from(self.channels.contains(channel)) + usize::from(self.has_pattern);
                return calls(PRODUCER, [&format!("PUBLISH {channel} {}", random.below(1000))]);
            }
        };
        Step::new(SUBSCRIBER, [Request(command, 1 + std::mem::take(&mut self.unread))])
    }
}

impl Client for Redis {
    type Request = Request;
    const RECIPE: &'static Recipe = &Recipe {
        initialize: "true",
        serve: r#"exec redis-server --bind "$HOST" --port "$PORT" --protected-mode no --save 3600 1"#,
        route: None,
    };
    const CLIENTS: usize = 5;

    fn sequence(seed: u64, random: &mut Random) -> Vec<Step<Request>> {
        let mut steps = vec![calls(PRODUCER, ["XGROUP CREATE @stream all $ MKSTREAM"])];
        steps.push(calls(SUBSCRIBER, [random.pick(&["HELLO 2", "HELLO 3"])]));
        let mut model = Model::default();
        while steps.len() < STEPS || model.wake.is_some() {
            match random.below(5) {
                0 => steps.extend(model.work(random)),
                1 | 2 => steps.push(model.broadcast(random)),
                _ => steps.push(model.ordinary(seed, random)),
            }
        }
        steps.push(Step::new(SUBSCRIBER, [Request("RESET".to_owned(), 1 + model.unread)]));
        let data = "MGET @n @worked;LRANGE @list 0 -1;LRANGE @done 0 -1;GET @list;XPENDING @stream all;\
                    DEL @n @worked @list @done @jobs @timers @stream";
        steps.push(calls(PRODUCER, [data, "SELECT 1", data]));
        for Request(text, _) in steps.iter_mut().flat_map(|step| &mut step.requests) {
            *text = text.replace('@', &format!("{seed}:"));
        }
        steps
    }

    async fn log_in(socket: Socket) -> Self {
        let mut client = Self(socket);
        client.call(&Request("PING".to_owned(), 1)).await.expect("a reply");
        client
    }

    async fn call(&mut self, Request(commands, values): &Request) -> Option<String> {
        let mut bytes = String::new();
        for command in commands.split_terminator(';') {
            bytes += &format!("*{}\r\n", command.split(' ').count());
            bytes.extend(command.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())));
        }
        self.0.write_all(bytes.as_bytes()).await.ok()?;
        let (mut reply, mut missing) = (String::new(), *values);
        while missing > 0 {
            let mut line = String::new();
            self.0.read_line(&mut line).await.ok().filter(|length| *length > 0)?;
            let count = line[1..].trim_end().parse::<usize>().ok();
            match (&line[..1], count) {
                ("$" | "=", Some(length)) => {
                    let mut text = vec![0; length + 2];
                    self.0.read_exact(&mut text).await.ok()?;
                    line += &String::from_utf8_lossy(&text);
                }
                ("*" | ">" | "~", Some(count)) => missing += count,
                ("%", Some(count)) => missing += 2 * count,
                _ => {}
            }
            (reply, missing) = (reply + &line, missing - 1);
        }
        // It has the connection's id.
        Some(if commands.starts_with("HELLO") { reply[..1].to_owned() } else { reply })
    }
}
