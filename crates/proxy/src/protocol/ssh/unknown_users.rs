//! Refuses SSH users without a route in the same way, and as slowly, as a wrong password, so that
//! user names cannot be enumerated.

use std::sync::Mutex;
use std::time::Duration;

use flocker_base::sync::locked;

use crate::codec::ssh::wire::{Put as _, login_failed, message};

/// What can be answered with a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    /// To be let in just so. It comes first, to ask what else there is.
    Nothing = 0,
    Key = 1,
    Password = 2,
    /// To be asked for what is needed.
    Questions = 3,
    Answers = 4,
}

/// How the services' servers refused last.
#[derive(Debug)]
pub(crate) struct UnknownUsers(Mutex<Manner>);

#[derive(Clone, Debug)]
struct Manner {
    methods: String,
    /// Whether they ask questions, if somebody wants them to.
    asks: bool,
    pauses: [Duration; 5],
}

impl Default for UnknownUsers {
    /// As OpenSSH does on most machines.
    fn default() -> Self {
        let pauses = [20, 1, 2_000, 1, 2_000].map(Duration::from_millis);
        Self(Mutex::new(Manner { methods: "publickey,password".to_owned(), asks: false, pauses }))
    }
}

impl UnknownUsers {
    /// Notes what a server answered to somebody who has a route, and after what time: a refusal that leaves these
    /// methods, or a question.
    pub(super) fn learn(&self, attempt: Attempt, methods: Option<&str>, took: Duration) {
        let mut manner = locked(&self.0);
        if attempt == Attempt::Questions {
            manner.asks = methods.is_none();
        }
        manner.pauses[attempt as usize] = took;
        if let Some(methods) = methods.filter(|it| *it != manner.methods) {
            methods.clone_into(&mut manner.methods);
        }
    }

    /// What somebody without a route is answered, and after what time.
    pub(super) fn answer(&self, attempt: Attempt) -> (Duration, Vec<u8>) {
        let manner = locked(&self.0).clone();
        let answer = if attempt == Attempt::Questions && manner.asks {
            // No name, no instruction, one question, whose answer is not shown.
            let question = vec![message::LOGIN_GOES_ON].put(&[0; 12]).put_number(1);
            question.put_bytes(b"Password: ").put(&[0])
        } else {
            login_failed(&manner.methods, false)
        };
        (manner.pauses[attempt as usize], answer)
    }
}
