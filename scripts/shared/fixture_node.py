"""Runs one agent of any release on a loopback address, to record or open the fixtures in tests/compatibility."""

import contextlib
import http.client
import json
import socket
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

from shared.commands import ROOT, CheckError, require, wait_for

FIXTURES = ROOT / "tests" / "compatibility"
DEADLINE_SECONDS = 60
eventually = partial(wait_for, seconds=DEADLINE_SECONDS, interval=0.1)

STORAGE = {
    "dir": ["--storage", "dir"],
    "btrfs": ["--storage", "btrfs", "--pool-size", "1G"],
    "zfs": ["--storage", "zfs:tank/flocker"],
}
HOST = "tally.example.com"
# Certificates, tokens and snapshots expire, so a fixture is written and opened at fixed times.
RECORDED_AT = 1_609_459_200  # 2021-01-01T00:00:00Z
# The fixtures keep every snapshot for ten minutes. The check must end before that, or the agent may rightly prune them.
OPENED_AT = RECORDED_AT + 60
CLOCK_SOURCE = """
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t id, struct timespec *now) {
    int failed = (int)syscall(SYS_clock_gettime, id, now);
    if (!failed && (id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE)) now->tv_sec += OFFSET;
    return failed;
}
"""


def require_equal(what: str, found: object, expected: object) -> None:
    require(found == expected, f"{what} differs\n  expected: {expected!r}\n  found:    {found!r}")


def run(
    *command: str | Path, env: dict[str, str] | None = None, stdin: str = "", check: bool = True, cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    words = [str(word) for word in command]
    result = subprocess.run(
        words, env=env, cwd=cwd, input=stdin, capture_output=True, text=True, timeout=2 * DEADLINE_SECONDS, check=False
    )
    if check and result.returncode != 0:
        raise CheckError(f"`{' '.join(words)}` exited with {result.returncode}: {result.stderr}{result.stdout}")
    return result


def terminate(process: subprocess.Popen[bytes]) -> int:
    process.terminate()
    try:
        return process.wait(DEADLINE_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        return process.wait()


class UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path) -> None:
        super().__init__("localhost")
        self.socket_path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(DEADLINE_SECONDS)
        self.sock.connect(str(self.socket_path))


def request(connection: http.client.HTTPConnection, method: str, path: str, body: str | None) -> tuple[int, str]:
    with contextlib.closing(connection):
        try:
            connection.request(method, path, body, {"Host": HOST})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise CheckError(f"{method} {path}: {error!r}") from error


def claim_address() -> tuple[str, socket.socket]:
    """Returns a loopback address that no other run uses while the returned socket is open."""
    for host in range(1, 255):
        address, claim = f"127.0.250.{host}", socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0flocker-compatibility-{address}")
            return address, claim
        except OSError:
            claim.close()
    raise CheckError("every address in 127.0.250.0/24 is in use")


def free_ports(address: str, *kinds: socket.SocketKind) -> list[int]:
    with contextlib.ExitStack() as stack:
        probes = [stack.enter_context(socket.socket(type=kind)) for kind in kinds]
        for probe in probes:
            probe.bind((address, 0))
        return [probe.getsockname()[1] for probe in probes]


class Node:
    """An agent on its own loopback address. As a context manager, it stops the agent at the end."""

    def __init__(self, name: str, work: Path, binary: Path, storage: str = "dir") -> None:
        self.name, self.binary, self.storage = name, binary, storage
        self.directory = work / name
        self.state = self.directory / "state"
        self.socket = self.directory / "api.sock"
        self.log = self.directory / "log"
        self.docker = self.directory / "no-docker"
        self.program = self.directory / "bin" / "flocker"
        self.program.parent.mkdir(parents=True)
        self.address, self.claim = claim_address()
        self.ports = free_ports(self.address, socket.SOCK_DGRAM, socket.SOCK_DGRAM, socket.SOCK_STREAM)
        self.env = {
            "PATH": f"{self.program.parent}:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(self.directory),
            "FLOCKER_SOCKET": str(self.socket),
        }
        self.process: subprocess.Popen[bytes] | None = None
        self.secrets: Path | None = None

    def __enter__(self) -> "Node":  # noqa: PYI034 (typing.Self needs Python 3.11)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind and self.log.exists():
            lines = self.log.read_text(errors="replace").splitlines()[-30:]
            print(f"--- log of {self.name}", *lines, sep="\n", file=sys.stderr)
        if self.process:
            terminate(self.process)
        if self.secrets:
            with contextlib.suppress(OSError):
                self.secrets.rmdir()
        self.claim.close()

    def start(self, *options: str, binary: Path | None = None) -> None:
        """Starts the agent. `binary` replaces the agent and the service, but not the client."""
        self.program.unlink(missing_ok=True)
        self.program.symlink_to(binary or self.binary)
        control, data, proxy = self.ports
        # The agent also stops if this script is killed.
        command = ["setpriv", "--pdeathsig", "TERM", "--", str(self.program), "up"]
        command += ["--name", self.name, "--state-dir", str(self.state)]
        command += ["--bind", self.address, "--control-port", str(control), "--data-port", str(data)]
        command += ["--http", f"{self.address}:{proxy}", "--docker", str(self.docker)]
        command += ["--docker-plugin", "none", *STORAGE[self.storage], *options]
        with self.log.open("ab") as log:
            process = subprocess.Popen(
                command, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        self.process = process
        eventually(lambda: process.poll() is not None or self.cli("node", "ls"))
        require(process.poll() is None, f"the agent of {self.name} exited with {process.returncode}")

    def stop(self) -> None:
        process, self.process = self.process, None
        require_equal(f"exit code of the agent of {self.name}", process and terminate(process), 0)

    def cli(self, *words: str, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        # The directory names the project: standard input and the files in it must be the same application.
        return run(self.binary, *words, env=self.env, stdin=stdin, check=check, cwd=self.directory)

    def json(self, *words: str) -> Any:
        result = self.cli("--json", *words, check=False)
        # 3 is a degraded mesh; the document is complete.
        require(result.returncode in (0, 3), f"`flocker {' '.join(words)}` failed: {result.stderr}{result.stdout}")
        return json.loads(result.stdout)

    def api(self, method: str, path: str, body: str | None = None) -> tuple[int, str]:
        return request(UnixConnection(self.socket), method, path, body)

    def tally(self, method: str, path: str, body: str | None = None) -> str:
        """Sends a request to the service through this node's proxy."""
        connection = http.client.HTTPConnection(self.address, self.ports[2], timeout=DEADLINE_SECONDS)
        status, text = request(connection, method, path, body)
        require(200 <= status < 300, f"{method} {path} through {self.name}: {status} {text}")
        return text

    def await_service(self) -> None:
        """Waits for the service, which must run on this node."""
        eventually(lambda: self.tally("GET", "/healthz"))
        # The agent leaves this directory behind, empty, outside its state directory.
        self.secrets = Path(self.shell('printf %s "$FLOCKER_SECRETS"')).parent

    def shell(self, script: str) -> str:
        """Runs a script in the service's volume."""
        return self.cli("service", "exec", "tally", "--", "sh", "-ec", f'cd "$FLOCKER_VOLUME"; {script}').stdout


def set_clock(node: Node, now: int) -> None:
    """Shifts the wall clock of this node's processes alone."""
    library = node.directory / "clock.so"
    offset = f"-DOFFSET={now - int(time.time())}L"
    run("cc", "-shared", "-fPIC", offset, "-o", library, "-x", "c", "-", stdin=CLOCK_SOURCE)
    node.env["LD_PRELOAD"] = str(library)


def pick(records: list[dict[str, Any]], fields: str) -> list[dict[str, Any]]:
    return sorted(({field: record[field] for field in fields.split()} for record in records), key=str)
