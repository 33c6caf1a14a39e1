"""Judges a history. A verdict lists the violations, or is None if the history has too little to judge."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import pairwise
from statistics import median
from typing import Literal

from shared.soak.plan import FAULTS, OPERATIONS

# The default lag limit, two snapshot intervals and a lease: see docs/LIMITS.md.
LAG_SECONDS = 60 + 2 * 5 + 3
# A master that is cut off has stopped by then.
FENCE_SECONDS = 20
LASTING_SECONDS = 55
ALERT_DELAY_SECONDS = 30
# What a failover sets aside is a warning until an operator drops it, and here nobody does.
LASTING_PROBLEM = "unreplicated-writes"
BACKUP_PROBLEM = "backup-inconsistent"
MIN_SAMPLES = 24
# Growth by a tenth plus this much is noise.
NOISE = {"memory in MiB": 8, "open files": 0, "mounts": 4, "images": 2}

Durability = Literal["synchronous", "replicated", "queued"]
Verdict = list[str] | None


@dataclass(frozen=True)
class Write:
    application: str
    key: str
    began: float
    ended: float
    error: str | None = None


@dataclass(frozen=True)
class Incident:
    kind: str
    host: str
    began: float
    ended: float
    # When status was healthy and every client had written again.
    recovered: float


@dataclass(frozen=True)
class Alert:
    id: str
    state: str
    text: str
    at: float
    kind: str | None = None


@dataclass
class History:
    writes: list[Write] = field(default_factory=list)
    incidents: list[Incident] = field(default_factory=list)
    alerts: list[Alert] = field(default_factory=list)
    # The scheduled time of each run of the job.
    runs: list[str] = field(default_factory=list)
    # Those that ran without a fault, and long enough before the next one.
    operations: list[str] = field(default_factory=list)
    # By resource and place, one after each round.
    samples: dict[str, dict[str, list[int]]] = field(default_factory=dict)

    def is_disturbed(self, began: float, ended: float) -> bool:
        return any(began <= incident.recovered and incident.began <= ended for incident in self.incidents)


def has_recovered(problems: set[str]) -> bool:
    """Whether a status that fails its check only warns of a past fault. Release 0.3 lists no problems.

    A backup that ran during a fault stays a warning until the next one.
    """
    return bool(problems) and problems <= {LASTING_PROBLEM, BACKUP_PROBLEM}


def lost_writes(history: History, application: str, durability: Durability, stored: Collection[str]) -> Verdict:
    def may_lose(incident: Incident, write: Write) -> bool:
        # Celery drops a task that fails, so it loses tasks for as long as its database is away.
        until = incident.recovered if durability == "queued" else incident.began + FENCE_SECONDS
        return durability != "synchronous" and incident.began - LAG_SECONDS <= write.ended and write.began <= until

    acknowledged = [write for write in history.writes if write.application == application and write.error is None]
    strict = [write for write in acknowledged if not any(may_lose(incident, write) for incident in history.incidents)]
    return [str(write) for write in strict if write.key not in stored] if strict else None


def failed_requests(history: History) -> Verdict:
    undisturbed = [write for write in history.writes if not history.is_disturbed(write.began, write.ended)]
    return [str(write) for write in undisturbed if write.error is not None] if undisturbed else None


def open_alerts(history: History, began: float, ended: float) -> list[Alert]:
    before = {alert.id: alert for alert in history.alerts if alert.at < began}
    during = [alert for alert in history.alerts if began <= alert.at <= ended]
    return [alert for alert in (*before.values(), *during) if alert.state == "firing" and alert.kind != LASTING_PROBLEM]


def missed_alerts(history: History) -> Verdict:
    """A host's outage needs an alert that names it. An application's needs any, because alerts name causes."""
    outages = [(incident.host, incident.host, incident.began, incident.ended) for incident in history.incidents]
    for name in sorted({write.application for write in history.writes}):
        writes = [write for write in history.writes if write.application == name]
        times = [writes[0].began, *(write.ended for write in writes if write.error is None), writes[-1].ended]
        outages += [(name, "", began, ended) for began, ended in pairwise(sorted(times))]
    lasting = [(name, text, began, ended) for name, text, began, ended in outages if ended - began >= LASTING_SECONDS]
    missed = [
        f"{name} was down for {ended - began:.0f} s from {began:.0f}"
        for name, text, began, ended in lasting
        if not any(text in alert.text and alert.kind != BACKUP_PROBLEM for alert in open_alerts(history, began, ended))
    ]
    return missed if lasting else None


def false_alerts(history: History) -> Verdict:
    """Release 0.3, whose alerts have no kind, reports its own drains. It is not under test."""
    firing = [alert for alert in history.alerts if alert.state == "firing" and alert.kind]
    return [str(alert) for alert in firing if not history.is_disturbed(alert.at - ALERT_DELAY_SECONDS, alert.at)]


def unresolved_alerts(history: History) -> Verdict:
    return [str(alert) for alert in open_alerts(history, float("inf"), float("inf"))]


def wrong_runs(history: History, began: float, ended: float) -> Verdict:
    """The job runs once a minute. Only a fault may cost a run, and nothing may double one."""
    counts = Counter(int(datetime.fromisoformat(time).timestamp()) for time in history.runs)
    due = [time for time in range(int(began // 60 + 1) * 60, int(ended) - 30, 60) if not history.is_disturbed(time, time + 30)]
    wrong = [time for time, count in counts.items() if count > 1] + [time for time in due if not counts[time]]
    return [f"{counts[time]} runs for {time}" for time in wrong] if due or wrong else None


def growth(series: Mapping[str, Sequence[int]], noise: int) -> Verdict:
    """Compares the last third with the second. Caches and the history of revisions fill in the first."""
    judged = {place: samples for place, samples in series.items() if len(samples) >= MIN_SAMPLES}
    if not judged:
        return None
    grown = []
    for place, samples in judged.items():
        third = len(samples) // 3
        middle, last = median(samples[third:-third]), median(samples[-third:])
        if last > 1.1 * middle + noise:
            grown.append(f"{place}: from {middle} to {last}")
    return grown


def differences(before: Collection[str], after: Collection[str]) -> Verdict:
    changed = [f"{key} is {'new' if key in after else 'missing'}" for key in sorted(set(before) ^ set(after))]
    return changed if before or after else None


def judge(history: History) -> dict[str, Verdict]:
    occurred = {*history.operations, *(incident.kind for incident in history.incidents)}
    return {
        "every operation and fault occurred": [] if occurred >= {"upgrade", *OPERATIONS, *FAULTS} else None,
        "planned operations fail no request": failed_requests(history),
        "lasting outages are alerted": missed_alerts(history),
        "nothing else is alerted": false_alerts(history),
        "every alert is resolved": unresolved_alerts(history),
        **{f"no growth of {name}": growth(history.samples.get(name, {}), noise) for name, noise in NOISE.items()},
    }


def exit_code(verdicts: Mapping[str, Verdict]) -> int:
    if any(verdicts.values()):
        return 1
    return 3 if not verdicts or None in verdicts.values() else 0


def table(verdicts: Mapping[str, Verdict]) -> str:
    lines = []
    for name, verdict in verdicts.items():
        result = "NOT JUDGED" if verdict is None else f"FAILED ({len(verdict)})" if verdict else "passed"
        lines += [f"{name:56}{result}", *(f"    {violation}" for violation in (verdict or [])[:5])]
    return "\n".join(lines)
