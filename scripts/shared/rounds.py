"""Compares sides in interleaved turns, and prints their ratios with the spread."""

import argparse
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from statistics import mean

from shared.commands import require
from shared.profiling import profiled


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def new_parser(description: str | None, rounds: int) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=description,
        epilog="Run it as root. FLOCKER_BIN and HOSTS_BIN name binaries that are already built.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=positive, default=rounds, help="turns of each side (default: %(default)s)")
    return parser


def add_selection(parser: argparse.ArgumentParser, option: str, names: Iterable[str], default: Sequence[str] = ()) -> None:
    choices = list(names)
    description = f"any of {', '.join(choices)} (default: {' '.join(default) or 'all'})"
    parser.add_argument(option, nargs="+", choices=choices, default=default or choices, metavar="NAME", help=description)


def wait_until_idle() -> bool:
    """Waits up to 2 s for a tenth of a second in which work and waits for the disk take at most 0.3 cores."""

    def busy_ticks() -> int:
        user, nice, system, _idle, iowait, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
        return user + nice + system + iowait + irq + softirq

    for _ in range(20):
        before = busy_ticks()
        time.sleep(0.1)
        if (busy_ticks() - before) / os.sysconf("SC_CLK_TCK") <= 0.03:
            return True
    return False


def compare(
    title: str,
    sides: Mapping[str, Callable[[], float]],
    rounds: int,
    baselines: int = 1,
    catch_up: Callable[[str], None] | None = None,
) -> None:
    """Each side returns its rate. Every second round is reversed, which cancels a drift in the machine's speed.

    `catch_up` finishes the work that a side's turn has left behind. A second table counts its time as part of the turn.
    """
    rates: dict[str, list[float]] = {name: [] for name in sides}
    charged: dict[str, list[float]] = {name: [] for name in sides}
    disturbed = 0
    for number in range(rounds):
        for name in reversed(rates) if number % 2 else rates:
            disturbed += not wait_until_idle()
            with profiled(name):
                began = time.monotonic()
                rate = sides[name]()
                seconds = time.monotonic() - began
                if catch_up:
                    catch_up(name)
                charged[name].append(rate * seconds / (time.monotonic() - began))
            rates[name].append(rate)
    report(f"{title}, per second", rates, baselines)
    if catch_up:
        report(f"{title}, per second, with the catching up", charged, baselines)
    if disturbed:
        print(f"  warning: the machine was busy before {disturbed} of {rounds * len(sides)} turns", flush=True)


def report(title: str, figures: Mapping[str, Sequence[float]], baselines: int = 1) -> None:
    """Prints each side's mean and its ratios to the first sides. The lowest and the highest round are in brackets."""
    require(all(min(values) > 0 for values in figures.values()), f"{title}: nothing was measured in a turn: {figures}")
    print(title)
    for position, (name, values) in enumerate(figures.items()):
        line = f"  {name:20}{mean(values):9.1f} ({min(values):.1f} to {max(values):.1f})"
        for baseline in list(figures)[: min(position, baselines)]:
            ratios = [value / base for value, base in zip(values, figures[baseline], strict=True)]
            line += f"; {mean(values) / mean(figures[baseline]):.2f} of {baseline} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(line, flush=True)
