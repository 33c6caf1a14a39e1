"""Runs the steps of scripts/test, and keeps their results. A result counts only for its commit and its release files."""

import fcntl
import filecmp
import hashlib
import json
import os
import platform
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

from shared.commands import CheckError, require, run, say

BUILD = "release_files"
STEP_LIMIT_SECONDS = 12 * 3600
# There is one virtual machine.
SHARED_LOCKS = {"server": "virtual-machine", "power_cuts": "virtual-machine"}
# These say where inputs are. The other variables of the tests can shorten a step, or give it another binary.
KEPT_VARIABLES = ("FLOCKER_CASES", "FLOCKER_COMPOSE_FILES", "FLOCKER_CLUSTER_FILES", "FLOCKER_RELEASES", "FLOCKER_DEBIAN_MIRROR")
DROPPED_PREFIXES = ("FLOCKER_", "NEXTEST_", "PROPTEST_", "FUZZ_", "HOSTS_BIN", "RUSTFLAGS", "CARGO_PROFILE_")

Outcome = Literal["passed", "failed", "skipped", "interrupted"]


@dataclass
class Attempt:
    step: str
    # The digest of the release files.
    files: str
    outcome: Outcome = "interrupted"
    seconds: int = 0


Results = Mapping[str, Sequence[Attempt]]


def outcome_of(step: str, code: int, log: str) -> Outcome:
    if code != 0 or f"==> {step}: passed in " not in log:
        return "failed"
    return "skipped" if any(line.startswith("SKIPPED") for line in log.splitlines()) else "passed"


def state(attempts: Sequence[Attempt]) -> str:
    return attempts[-1].outcome if attempts else "not run"


def is_qualified(results: Results) -> bool:
    return {state(attempts) for attempts in results.values()} == {"passed"}


def table(results: Results) -> str:
    rows = [("STEP", "RESULT", "SECONDS", "EARLIER RESULTS")]
    for step, attempts in results.items():
        earlier = ", ".join(attempt.outcome for attempt in attempts[:-1])
        rows.append((step, state(attempts), str(attempts[-1].seconds) if attempts else "", earlier))
    lines = ["{:24}{:12}{:>7}  {}".format(*row).rstrip() for row in rows]
    passed = sum(state(attempts) == "passed" for attempts in results.values())
    repeated = sum(any(attempt.outcome == "failed" for attempt in attempts[:-1]) for attempts in results.values())
    verdict = "QUALIFIED" if is_qualified(results) else "NOT QUALIFIED"
    return "\n".join([*lines, f"{verdict}: {passed} of {len(results)} steps passed; {repeated} repeated after a failure"])


class Qualification:
    def __init__(self, root: Path, environment: Mapping[str, str]) -> None:
        self.root = root
        self.commit = self.clean_commit()
        target = root / environment.get("CARGO_TARGET_DIR", "target")
        self.directory = target / "qualification" / self.commit
        self.journal = self.directory / "results.json"
        self.release = self.directory / "release"
        self.binary = self.directory / "bin/flocker"
        self.environment = {
            name: value for name, value in environment.items() if name in KEPT_VARIABLES or not name.startswith(DROPPED_PREFIXES)
        }
        self.environment.update(CARGO_TARGET_DIR=str(target), FLOCKER_NEW_RELEASE=str(self.release), FLOCKER_BIN=str(self.binary))
        self.steps = list(dict.fromkeys([BUILD, *run(root / "scripts/test", "--list").split()]))

    def clean_commit(self) -> str:
        changes = run("git", "-C", self.root, "status", "--porcelain", "--untracked-files=normal")
        require(not changes, f"only a commit can be qualified, and the checkout has changes:\n{changes}")
        return run("git", "-C", self.root, "rev-parse", "HEAD")

    def digest(self) -> str:
        digests = [hashlib.sha256(file.read_bytes()).digest() for file in sorted(self.release.glob("*"))]
        return hashlib.sha256(b"".join(digests)).hexdigest()

    def load(self) -> list[Attempt]:
        try:
            return [Attempt(**fields) for fields in json.loads(self.journal.read_text())]
        except FileNotFoundError:
            return []
        except (TypeError, ValueError) as error:
            raise CheckError(f"{self.journal} is damaged; remove it to start again: {error}") from error

    @contextmanager
    def lock(self, name: str, wait: bool = True) -> Iterator[bool]:
        """Excludes the other runs in this target directory. Yields whether the lock is held."""
        with (self.directory.parent / f"{name}.lock").open("w") as file:
            is_held = False
            with suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
                is_held = True
            yield is_held

    def record(self, attempt: Attempt, index: int | None = None) -> int:
        """Appends an attempt to the journal, or replaces the one at `index`. Returns its index."""
        with self.lock("journal"):
            attempts = self.load()
            index = len(attempts) if index is None else index
            self.save([*attempts[:index], attempt, *attempts[index + 1 :]])
            return index

    def save(self, attempts: Sequence[Attempt]) -> None:
        partial = self.journal.with_suffix(".partial")
        with partial.open("w") as file:
            json.dump([asdict(attempt) for attempt in attempts], file, indent=1)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(self.journal)

    def results(self) -> Results:
        files = self.digest()
        current = [attempt for attempt in self.load() if attempt.files == files]
        return {step: [attempt for attempt in current if attempt.step == step] for step in self.steps}

    def run(self, named: Sequence[str]) -> None:
        for step in named:
            require(step in self.steps, f"there is no step '{step}'")
        self.binary.parent.mkdir(parents=True, exist_ok=True)
        with self.lock(BUILD):
            self.prepare_release()
        for step in named or self.steps:
            if step == BUILD:
                continue
            with self.lock(SHARED_LOCKS.get(step, step), wait=False) as is_held:
                if not is_held:
                    say(f"{step}: not started, because another qualification is running it or uses its machine")
                elif named or state(self.results()[step]) in ("not run", "interrupted"):
                    self.attempt(step)

    def prepare_release(self) -> None:
        if state(self.results()[BUILD]) != "passed":
            shutil.rmtree(self.release, ignore_errors=True)
            require(self.attempt(BUILD) == "passed", "no step can run without the release files")
        # The checks find the binary on the PATH by its plain name. Another run may be using it.
        released = self.release / f"flocker-linux-{platform.machine()}"
        if not (self.binary.exists() and filecmp.cmp(released, self.binary, shallow=False)):
            self.binary.unlink(missing_ok=True)
            shutil.copy(released, self.binary)

    def attempt(self, step: str) -> Outcome:
        attempt = Attempt(step, self.digest())
        index = self.record(attempt)
        log = self.directory / f"{index + 1:03}-{step}.log"
        say(f"{step}: {log}")
        began = time.monotonic()
        code = self.execute(step, log)
        attempt.outcome = outcome_of(step, code, log.read_text(errors="replace"))
        attempt.seconds = round(time.monotonic() - began)
        if step == BUILD:
            attempt.files = self.digest()
        if attempt.outcome == "failed":
            # It counts even if the step has changed the checkout, as a fuzzer does that saves its input.
            self.record(attempt, index)
        require(self.clean_commit() == self.commit, f"another commit was checked out during {step}")
        self.record(attempt, index)
        say(f"{step}: {attempt.outcome}")
        return attempt.outcome

    def execute(self, step: str, log: Path) -> int:
        command = ["timeout", "--verbose", "--kill-after=60", str(STEP_LIMIT_SECONDS), str(self.root / "scripts/test"), step]
        with log.open("w") as output, subprocess.Popen(
            command, env=self.environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        ) as process:
            try:
                return process.wait()
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGTERM)
