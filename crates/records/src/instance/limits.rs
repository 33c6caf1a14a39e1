//! The agent's time limits for an instance. A container's health check brings its own.

use std::time::Duration;

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The limits that differ between the only instance of a service with a volume, and a stateless one.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// How long an optional port that has never been open is waited for.
    pub(crate) listen_seconds: u32,
    /// That wait ends early once the instance has been idle for this long.
    pub(crate) listen_idle: Duration,
    /// The interval and the timeout of probes after the first success.
    pub probe_interval: Duration,
    pub probe_timeout: Duration,
    /// Probes that fail for this long make it unhealthy.
    pub(crate) tolerance: Duration,
    /// One that has been healthy is restarted after being unhealthy for this long.
    pub(crate) restart_after: Duration,
    /// Whether one that has been healthy is neither restarted nor failed while it writes.
    pub(crate) spares_writers: bool,
    /// An exit after being ready for this long resets the backoff.
    pub stable: Duration,
    /// The first and the longest wait after a failure.
    pub backoff: [Duration; 2],
    /// Time for requests in flight before it is stopped, while no other instance serves.
    pub drain: Duration,
}

pub const WITH_VOLUME: Limits = Limits {
    listen_seconds: 30,
    listen_idle: seconds(2),
    probe_interval: seconds(5),
    probe_timeout: seconds(3),
    tolerance: seconds(15),
    restart_after: seconds(30),
    spares_writers: true,
    stable: seconds(1),
    backoff: [Duration::from_millis(100), seconds(10)],
    drain: seconds(5),
};

/// A database's port is still optional, because a configuration file may have changed it.
pub const DATABASE: Limits =
    Limits { listen_seconds: 3600, listen_idle: seconds(120), ..WITH_VOLUME };

pub const STATELESS: Limits = Limits {
    listen_seconds: 1,
    listen_idle: seconds(2),
    probe_interval: seconds(1),
    probe_timeout: seconds(1),
    tolerance: Duration::ZERO,
    restart_after: seconds(60),
    spares_writers: false,
    stable: seconds(10),
    backoff: [Duration::from_millis(250), seconds(30)],
    drain: seconds(10),
};

pub(crate) const fn of(has_volume: bool) -> Limits {
    if has_volume { WITH_VOLUME } else { STATELESS }
}

/// The timeout of a probe before the first success, unless it asks a health path.
pub const START_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval of probes while an update is monitored.
pub const UPDATE_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The interval for a healthy instance that has nothing to probe.
pub const IDLE_INTERVAL: Duration = seconds(5);
/// Probes this far apart show that the agent was paused. The instance may have been healthy in between, and a
/// probe that spans the pause times out whatever its state.
pub(crate) const PROBE_GAP: Duration = seconds(10);
/// How long connections to an open port wait for a check that has passed in an earlier start.
pub(crate) const CHECK_HOLD: Duration = seconds(25);
/// For so long after a port has opened, a 503 counts as a sign that its server is loading.
pub const LOADING_HOLD: Duration = seconds(25);
/// A server that is loading says so at once. Held requests wait for a slower answer no longer than this.
pub const LOADING_ANSWER: Duration = Duration::from_millis(250);
/// An instance that is not ready after this long is reported.
pub(crate) const SLOW_START: Duration = seconds(90);
/// A master steps down after one start that fails this late, if a replica can take over.
pub const STALLED_START: Duration = seconds(180);
/// Time for an update's instance to become ready or show a sign of work if it listens, and if it does not.
pub(crate) const UPDATE_READY: Duration = seconds(60);
pub(crate) const UPDATE_LISTEN: Duration = seconds(1800);
/// An update fails if its instance was ready, and then is not for this long.
pub(crate) const UPDATE_UNREADY: Duration = seconds(10);
/// An instance is idle if it uses less than one part in so many of a core.
pub(crate) const IDLE_PARTS: u32 = 20;
/// An observation without a sign of work lasts this long. The first begins at this age.
pub(crate) const OBSERVATION: Duration = seconds(30);
/// The same for an instance that has been healthy, until it has been seen to write.
pub(crate) const SHORT_OBSERVATION: Duration = seconds(5);
/// After a sign of work, an instance is probed for this long before it is observed again.
pub(crate) const OBSERVATION_PAUSE: Duration = seconds(10);
/// Time to create the next container before an instance is stopped.
pub const PREPARE: Duration = seconds(10);
/// The grace period of an instance whose service has been removed.
pub const STOP_GRACE: Duration = seconds(10);
/// A stateless start fails if its image does not arrive in this time.
pub const IMAGE: Duration = seconds(20);
/// For this long a node leaves a service that keeps failing there to others.
pub const UNABLE: Duration = seconds(60);
