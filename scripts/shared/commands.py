"""Runs commands and waits for conditions. Every failure raises `CheckError`."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Container, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_SECONDS = 240
COMPOSE = os.environ.get("COMPOSE_BIN", "docker-compose")
T = TypeVar("T")


class CheckError(Exception):
    """A command failed, or an expectation did not hold."""


def say(text: str) -> None:
    print(f"{time.strftime('%T')} {text}\n", end="", flush=True)


def run(*words: object, text: str = "", timeout: float | None = 900, codes: Container[int] = (0,), check: bool = True) -> str:
    """Returns the stripped output. Without `check`, any exit code will do, and the error output is included."""
    command = [str(word) for word in words]
    try:
        outcome = subprocess.run(command, input=text, capture_output=True, text=True, timeout=timeout, check=False)
    except subprocess.TimeoutExpired as error:
        raise CheckError(error) from error
    if check and outcome.returncode not in codes:
        raise CheckError(f"{' '.join(command)} exited with {outcome.returncode}:\n{outcome.stdout}{outcome.stderr}")
    return (outcome.stdout if check else outcome.stdout + outcome.stderr).strip()


def spawn(*words: object, log: Path = Path(os.devnull)) -> subprocess.Popen[bytes]:
    """Starts a process that ends with the script's PID namespace at the latest."""
    with log.open("w") as output:
        return subprocess.Popen([str(word) for word in words], stdin=subprocess.DEVNULL, stdout=output, stderr=output)


def require(condition: object, failure: str) -> None:
    if not condition:
        raise CheckError(failure)


def wait_for(attempt: Callable[..., T], *arguments: object, seconds: float = PATIENCE_SECONDS, interval: float = 0.2) -> T:
    """Repeats the attempt until it raises no `CheckError`, and returns its result. After `seconds`, raises the last error."""
    began = time.monotonic()
    has_told = False
    while True:
        try:
            return attempt(*arguments)
        except CheckError as error:
            waited = time.monotonic() - began
            if waited > seconds:
                raise
            if waited > 15 and not has_told:
                print(f"still waiting: {error}", file=sys.stderr)
                has_told = True
        time.sleep(interval)


def in_parallel(action: Callable[[T], object], items: Iterable[T]) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(action, items))


def run_main(main: Callable[[], None]) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    try:
        main()
    except (CheckError, OSError, subprocess.TimeoutExpired) as error:
        sys.exit(f"FAILED: {error}")
    except KeyboardInterrupt:
        sys.exit("FAILED: interrupted")
