//! Takes the snapshots that several volumes request at the same time with one command. ZFS commits
//! them together, so a thousand cost about as much as one.

use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;

use super::program::Programs;
use crate::error::Result;

/// Most snapshots of one command: their names have to fit on a command line.
const MOST: usize = 512;

type Answer = Arc<Mutex<Option<Result<()>>>>;

/// Those who wait for a snapshot, and the one at a time who has them taken.
#[derive(Debug)]
pub(crate) struct Gather {
    programs: Programs,
    /// Whether the program takes several snapshots at once.
    many: bool,
    waiting: Mutex<Vec<(String, Answer)>>,
    turn: Mutex<()>,
}

impl Gather {
    pub(crate) fn new(programs: Programs, many: bool) -> Self {
        Self { programs, many, waiting: Mutex::default(), turn: Mutex::new(()) }
    }

    /// Takes the snapshot of this full name.
    pub(crate) fn snapshot(&self, name: String) -> Result<()> {
        if !self.many {
            return self.take(&[&name]);
        }
        let answer = Answer::default();
        locked(&self.waiting).push((name, answer.clone()));
        loop {
            // Whoever comes to its turn serves all that came while the one before was at work.
            let _turn = locked(&self.turn);
            if let Some(result) = locked(&answer).take() {
                return result;
            }
            let batch: Vec<(String, Answer)> = {
                let mut waiting = locked(&self.waiting);
                let most = waiting.len().min(MOST);
                waiting.drain(..most).collect()
            };
            if let [(name, answer)] = &batch[..] {
                *locked(answer) = Some(self.take(&[name]));
                continue;
            }
            let names: Vec<&str> = batch.iter().map(|(name, _)| name.as_str()).collect();
            let together = self.take(&names);
            for (name, answer) in &batch {
                // One that can't be taken spoils the whole command: each has to answer for itself.
                let result = match &together {
                    Ok(()) => Ok(()),
                    Err(_) => self.take(&[name]),
                };
                *locked(answer) = Some(result);
            }
        }
    }

    fn take(&self, names: &[&str]) -> Result<()> {
        let args: Vec<&str> = std::iter::once("snapshot").chain(names.iter().copied()).collect();
        self.programs.zfs("snapshot", &args).map(drop)
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "a script in a test, not a state file")]
mod tests {
    use std::process::Command;
    use std::{env, fs, thread};

    use flocker_base::SystemClock;

    use super::*;

    /// Set in the process that finds the stand-in for `zfs`.
    const INSIDE: &str = "FLOCKER_TEST_ZFS_STAND_IN";
    /// Notes each command, and refuses all of one that names a dataset which is gone.
    const STAND_IN: &str = r#"
        echo "$*" >>commands
        case "$*" in *gone@*) echo 'dataset does not exist' >&2; exit 1;; esac
    "#;

    /// Runs a test again in a process of its own, and answers the names of each `zfs snapshot` there.
    fn commands_of(test: &str) -> Vec<String> {
        let folder = tempfile::tempdir().expect("folder");
        // The shell takes the command's first word for its script. A program that was just written
        // can't be started while a process that another test starts still has it open.
        std::os::unix::fs::symlink("/bin/sh", folder.path().join("zfs")).expect("link");
        fs::write(folder.path().join("snapshot"), STAND_IN).expect("write");
        let output = Command::new(env::current_exe().expect("this program"))
            .args(["--exact", &format!("zfs::batch::tests::{test}")])
            .current_dir(folder.path())
            .env("PATH", folder.path())
            .env(INSIDE, "1")
            .output()
            .expect("runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        let commands = fs::read_to_string(folder.path().join("commands")).expect("some were run");
        commands.lines().map(str::to_owned).collect()
    }

    /// Asks for these snapshots, in this order, while it is another's turn.
    fn ask_together(names: [&str; 3]) -> [Result<()>; 3] {
        let gather = &Gather::new(Programs::new(Arc::new(SystemClock)), true);
        thread::scope(|scope| {
            let turn = locked(&gather.turn);
            let asking = names.map(|name| {
                let before = locked(&gather.waiting).len();
                let asks = scope.spawn(move || gather.snapshot(name.to_owned()));
                while locked(&gather.waiting).len() == before && !asks.is_finished() {
                    thread::yield_now();
                }
                asks
            });
            drop(turn);
            asking.map(|asks| asks.join().expect("it is answered"))
        })
    }

    #[test]
    fn snapshots_asked_for_together_take_one_command() {
        if env::var_os(INSIDE).is_some() {
            let answers = ask_together(["a@1", "b@1", "c@1"]);
            assert!(matches!(answers, [Ok(()), Ok(()), Ok(())]), "{answers:?}");
            return;
        }
        assert_eq!(commands_of("snapshots_asked_for_together_take_one_command"), ["a@1 b@1 c@1"]);
    }

    #[test]
    fn one_that_cannot_be_taken_fails_no_other() {
        if env::var_os(INSIDE).is_some() {
            let answers = ask_together(["a@1", "gone@1", "c@1"]);
            let [Ok(()), Err(error), Ok(())] = &answers else { panic!("{answers:?}") };
            assert!(error.to_string().contains("gone@1"), "{error}");
            return;
        }
        let commands = commands_of("one_that_cannot_be_taken_fails_no_other");
        assert_eq!(commands, ["a@1 gone@1 c@1", "a@1", "gone@1", "c@1"]);
    }
}
