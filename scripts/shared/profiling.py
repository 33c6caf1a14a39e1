"""Lets a benchmark switch the recording of scripts/benchmarks/profile on and off."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

SIDE = "FLOCKER_PROFILE_SIDE"
# The directory with perf's named pipes.
PIPES = "FLOCKER_PROFILE_PIPES"


def tell_perf(command: str) -> None:
    pipes = Path(os.environ[PIPES])
    (pipes / "control").write_text(f"{command}\n")
    with (pipes / "ack").open("rb", buffering=0) as ack:
        ack.read(100)


@contextmanager
def profiled(side: str) -> Iterator[None]:
    is_chosen = os.environ.get(SIDE) == side
    if is_chosen:
        tell_perf("enable")
    yield
    if is_chosen:
        tell_perf("disable")
