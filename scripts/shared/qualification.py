"""Runs the steps that qualify a release, and keeps their results in a committed table with each step's commit."""

import fcntl
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal

from shared.commands import CheckError, require, run, say

TABLE = "docs/development/QUALIFICATION.md"
LIMIT_SECONDS = 100 * 60
# These say where inputs are. The other variables of the tests can shorten a step, or give it another binary.
KEPT_VARIABLES = (
    "FLOCKER_CASES",
    "FLOCKER_CI_CACHE",
    "FLOCKER_CLUSTER_FILES",
    "FLOCKER_COMPOSE_FILES",
    "FLOCKER_DEBIAN_MIRROR",
    "FLOCKER_RELEASES",
)
DROPPED_PREFIXES = ("FLOCKER_", "NEXTEST_", "PROPTEST_", "FUZZ_", "HOSTS_BIN", "RUSTFLAGS", "CARGO_PROFILE_")
HEADER = """# Qualification

`scripts/qualify` writes this page, and says whether its results qualify the commit that is checked out.
[Testing](TESTING.md#qualifying-a-release) explains the parts and the results.
"""
RESULTS = ("passed", "failed", "incomplete", "timed out", "not run")
ROW = re.compile(rf"\| `([\w.]+)` \| ({'|'.join(RESULTS)}) \| (?:([0-9a-f]+) \| ([\d-]+) \| (\d+)|\| \|) ?\|")


@dataclass(frozen=True)
class Section:
    title: str
    # Groups of `scripts/test --list`.
    groups: Sequence[str]
    # Where its steps must have passed. An optional step may also have no result since the last release.
    rule: Literal["this commit", "since the last release", "optional"]
    commands: Sequence[Sequence[str]] = ()


PARTS = {
    "1": Section(
        "Part 1: CI and the reproductions",
        ["quick", "system", "reproductions"],
        "this commit",
        [[".ci/run"], ["scripts/test", "reproductions"]],
    ),
    "2": Section("Part 2: the nightly checks", ["nightly"], "this commit", [["scripts/test", "nightly"]]),
    "3": Section("Part 3: the upgrade and the soak test", ["candidate"], "this commit", [["scripts/test", "candidate"]]),
}
SECTIONS = [
    *PARTS.values(),
    Section("Long suites, on any commit since the last release", ["long"], "since the last release"),
    Section("Optional suites", ["topics"], "optional"),
]


@dataclass(frozen=True)
class Row:
    result: str = "not run"
    commit: str = ""
    date: str = ""
    seconds: int = 0


def parse(text: str) -> dict[str, Row]:
    rows = {}
    for number, line in enumerate(text.splitlines(), 1):
        if line.startswith(("| `", "<<<<<<<")):
            match = ROW.fullmatch(re.sub(" +", " ", line.strip()))
            if not match:
                raise CheckError(f"line {number} of {TABLE} is damaged; correct or remove it: {line}")
            step, result, commit, date, seconds = match.groups()
            rows[step] = Row(result, commit, date, int(seconds)) if commit else Row()
    return rows


def render(sections: Sequence[tuple[Section, Sequence[str]]], rows: Mapping[str, Row]) -> str:
    lines = [HEADER.rstrip()]
    for section, steps in sections:
        lines += ["", f"## {section.title}", "", "| Step | Result | Commit | Date | Seconds |", "|---|---|---|---|--:|"]
        for step in steps:
            row = rows.get(step, Row())
            details = f"{row.commit} | {row.date} | {row.seconds}" if row.commit else "| |"
            lines.append(f"| `{step}` | {row.result} | {details} |")
    return "\n".join(lines) + "\n"


class Qualification:
    def __init__(self, root: Path, environment: Mapping[str, str], limit_seconds: float = LIMIT_SECONDS) -> None:
        self.root = root
        self.limit_seconds = limit_seconds
        self.environment = {
            name: value for name, value in environment.items() if name in KEPT_VARIABLES or not name.startswith(DROPPED_PREFIXES)
        }
        self.sections = [(section, run(root / "scripts/test", "--list", *section.groups).split()) for section in SECTIONS]

    def git(self, *words: str) -> str:
        return run("git", "-C", self.root, *words)

    def holds(self, *words: str) -> bool:
        """Whether a git command that answers with its exit code says yes. For an unknown commit, it does not."""
        return subprocess.run(["git", "-C", str(self.root), *words], capture_output=True, check=False).returncode == 0

    def changes(self) -> str:
        return self.git("status", "--porcelain", "--untracked-files=normal", "--", ".", f":!{TABLE}")

    def is_current(self, commit: str) -> bool:
        """Committing the table makes a new commit, so one that differs only in the table is the same."""
        return self.holds("diff", "--quiet", commit, "HEAD", "--", ".", f":!{TABLE}")

    def is_since_last_release(self, commit: str) -> bool:
        files = self.root.glob("tests/compatibility/*/commit")
        release = max(files, key=lambda file: [int(part) for part in file.parent.name.split(".")]).read_text().strip()
        return self.holds("merge-base", "--is-ancestor", commit, "HEAD") and not self.holds(
            "merge-base", "--is-ancestor", commit, release
        )

    def rows(self) -> dict[str, Row]:
        table = self.root / TABLE
        return parse(table.read_text(encoding="utf-8-sig")) if table.exists() else {}

    def has_run(self, row: Row) -> bool:
        """Whether the row is a result from this commit, or from one since the last release."""
        return row.result != "not run" and (self.is_current(row.commit) or self.is_since_last_release(row.commit))

    def obstacle(self, section: Section, row: Row) -> str | None:
        if not self.has_run(row):
            return None if section.rule == "optional" else "not run"
        if row.result != "passed":
            return f"{row.result} on {row.commit}"
        if section.rule == "this commit" and not self.is_current(row.commit):
            return f"passed on {row.commit}, but not run on this commit"
        return None

    def obstacles(self) -> list[str]:
        """Why the checkout is not qualified; empty if it is."""
        rows = self.rows()
        found = ["the checkout has changes"] if self.changes() else []
        for section, steps in self.sections:
            found += [f"{step}: {reason}" for step in steps if (reason := self.obstacle(section, rows.get(step, Row())))]
        return found

    def omitted(self) -> list[str]:
        """The optional steps that have not run."""
        rows = self.rows()
        optional = [step for section, steps in self.sections if section.rule == "optional" for step in steps]
        return [step for step in optional if not self.has_run(rows.get(step, Row()))]

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Excludes other runs in this checkout."""
        directory = os.open(self.root, os.O_RDONLY)
        try:
            fcntl.flock(directory, fcntl.LOCK_EX)
            yield
        finally:
            os.close(directory)

    def record(self, new: Mapping[str, Row]) -> None:
        """Replaces rows. One that has not passed stays until its step has a new result."""
        with self.locked():
            rows = self.rows()
            rows |= {step: row for step, row in new.items() if row.commit or rows.get(step, Row()).result == "passed"}
            (self.root / TABLE).write_text(render(self.sections, rows), encoding="utf-8")

    def run(self, name: str) -> bool:
        """Runs a part or a step, and replaces its rows. Returns whether all its steps have passed."""
        if name in PARTS:
            commands = PARTS[name].commands
            steps = next(steps for section, steps in self.sections if section is PARTS[name])
        else:
            require(any(name in steps for _, steps in self.sections), f"there is no part or step '{name}'; see scripts/test --list")
            commands, steps = [["scripts/test", name]], [name]
        require(not self.changes(), f"only a commit can be qualified, and the checkout has changes:\n{self.changes()}")
        # A damaged table is reported now, and not after the run.
        self.rows()
        commit, date = self.git("rev-parse", "--short=12", "HEAD"), time.strftime("%F")
        rows = dict.fromkeys(steps, Row())
        began = time.monotonic()
        with TemporaryDirectory() as directory:
            report = Path(directory, "report")
            report.touch()
            is_in_time = True
            try:
                is_in_time = all(self.execute(command, report, began + self.limit_seconds) for command in commands)
            finally:
                for line in report.read_text().splitlines():
                    step, result, seconds = line.split()
                    rows[step] = Row(result, commit, date, int(seconds))
                unfinished = [step for step in steps if not rows[step].commit]
                if not is_in_time and unfinished:
                    rows[unfinished[0]] = Row("timed out", commit, date, round(self.limit_seconds))
                is_unchanged = not self.changes() and self.is_current(commit)
                # A failure counts even if its step has changed the checkout, as a fuzzer does that saves its input.
                self.record({step: row if is_unchanged or row.result != "passed" else Row() for step, row in rows.items()})
        require(is_unchanged, "the checkout changed during the run, so only its failures are recorded")
        say(f"{name} took {(time.monotonic() - began) / 60:.0f} of its {self.limit_seconds / 60:.0f} minutes; commit {TABLE}")
        return all(row.result == "passed" for row in rows.values())

    def execute(self, command: Sequence[str], report: Path, deadline: float) -> bool:
        """Returns whether the command has ended in time."""
        environment = self.environment | {"FLOCKER_TEST_REPORT": str(report)}
        words = [str(self.root / command[0]), *command[1:]]
        with subprocess.Popen(words, env=environment, stdin=subprocess.DEVNULL, start_new_session=True) as process:
            try:
                process.wait(deadline - time.monotonic())
            except subprocess.TimeoutExpired:
                return False
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGTERM)
        return True
