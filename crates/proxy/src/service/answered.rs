//! Samples the HTTP requests that a service answers with success. Its next instance is ready when it does so again.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use flocker_base::sync::locked;
use serde::{Deserialize, Serialize};

use super::requests::{MAX_DETAIL_BYTES, RequestLine};

/// So many responses are looked at, until the sampler is reset.
const SAMPLES: u8 = 128;

/// A request that a service has answered with success more than once.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Answered {
    /// `None` stands for the service's main port.
    pub port: Option<u16>,
    /// Whether its method was `GET`.
    pub is_get: bool,
    /// Its path, without the query.
    pub path: String,
}

#[derive(Debug, Default)]
pub(crate) struct Sampler {
    taken: AtomicU8,
    counts: Mutex<HashMap<Answered, u8>>,
}

impl Sampler {
    /// Returns whether this is the request's second success. A path that is used once may be a one-time link.
    pub(crate) fn note(
        &self,
        port: Option<u16>,
        status: u16,
        line: impl FnOnce() -> RequestLine,
    ) -> bool {
        if self.taken.load(Relaxed) >= SAMPLES || !(200..300).contains(&status) {
            return false;
        }
        let mut counts = locked(&self.counts);
        self.taken.store(self.taken.load(Relaxed).saturating_add(1), Relaxed);
        let line = line();
        let whole =
            std::str::from_utf8(line.as_bytes()).ok().filter(|it| it.len() < MAX_DETAIL_BYTES);
        let Some((method, path)) = whole.and_then(|line| line.split_once(' ')) else {
            return false;
        };
        let request = Answered { port, is_get: method == "GET", path: path.to_owned() };
        let count = counts.entry(request).or_default();
        *count = count.saturating_add(1);
        *count == 2
    }

    /// The most frequent come first.
    pub(crate) fn repeated(&self) -> Vec<Answered> {
        let mut all = Vec::from_iter(locked(&self.counts).clone());
        all.retain(|(_, count)| *count > 1);
        all.sort_by(|(a, m), (b, n)| (n, &a.path).cmp(&(m, &b.path)));
        all.into_iter().map(|(request, _)| request).collect()
    }

    pub(crate) fn reset(&self) {
        let mut counts = locked(&self.counts);
        counts.clear();
        self.taken.store(0, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_paths_that_succeed_twice_are_kept() {
        let (sampler, long) = (Sampler::default(), "/a".repeat(100));
        let note = |method: &str, target: &str, status| {
            sampler.note(None, status, || RequestLine::new(method.as_bytes(), target.as_bytes()))
        };
        assert!(!note("GET", "/once", 200));
        for is_second in [false, true, false] {
            assert_eq!(note("POST", "/query?token=secret", 204), is_second);
            assert!(!note("GET", "/missing", 404) && !note("GET", &long, 200));
        }
        assert_eq!(
            sampler.repeated(),
            [Answered { port: None, is_get: false, path: "/query".into() }]
        );
        (0..SAMPLES).for_each(|number| _ = note("GET", &format!("/{number}"), 200));
        assert!(!note("GET", "/once", 200), "the samples are used up");
        sampler.reset();
        assert_eq!([note("GET", "/once", 200), note("GET", "/once", 200)], [false, true]);
    }
}
