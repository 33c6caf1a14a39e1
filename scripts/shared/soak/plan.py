"""Derives the rounds from a seed."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from random import Random
from typing import TypeVar

HOSTS = (1, 2, 3)
OPERATIONS = ("move", "drain", "update", "restart", "restore point", "backup", "rebalance")
FAULTS = ("partition", "freeze", "crash", "kill")
FAULT_SECONDS = (3, 15, 60, 90)
T = TypeVar("T")


@dataclass(frozen=True)
class Fault:
    kind: str
    host: int
    # From the start of the round's operation.
    delay_seconds: float
    seconds: int


@dataclass(frozen=True)
class Round:
    operation: str
    application: str
    host: int
    fault: Fault | None
    # It runs so shortly before a fault that the fault may excuse the writes it loses.
    is_extra: bool = False


def shuffled(random: Random, items: Sequence[T]) -> Iterator[T]:
    while True:
        yield from random.sample(items, len(items))


def rounds(seed: int, applications: Sequence[str]) -> Iterator[Round]:
    """Each operation runs once undisturbed, when no request may fail, and then under a fault.

    An extra round uses the time that must pass between the two.
    """
    random = Random(seed)
    # One agent is never killed, because a restart would hide its leaks.
    mortal = random.sample(HOSTS, 2)
    kinds = shuffled(random, FAULTS)
    lengths = shuffled(random, FAULT_SECONDS)
    extras = shuffled(random, OPERATIONS)
    for operation in shuffled(random, OPERATIONS):
        kind = next(kinds)
        host = random.choice(mortal if kind in ("crash", "kill") else HOSTS)
        seconds = 1 if kind == "crash" else next(lengths)
        fault = Fault(kind, host, round(random.uniform(0, 2), 2), seconds)
        yield Round(operation, random.choice(applications), random.choice(HOSTS), None)
        yield Round(next(extras), random.choice(applications), random.choice(HOSTS), None, is_extra=True)
        yield Round(operation, random.choice(applications), random.choice(HOSTS), fault)
