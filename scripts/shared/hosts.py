"""Starts simulated hosts, runs commands and clients on them, and causes their outages."""

import itertools
import json
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from shared.commands import (
    COMPOSE,
    PATIENCE_SECONDS,
    ROOT,
    CheckError,
    in_parallel,
    run,
    say,
)

INSIDE = "FLOCKER_BESIDE_HOSTS"
PASSWORD = "password"


def kill_and_wait(pid: int) -> None:
    """A killed process keeps its sockets until its system calls have returned."""
    process = os.pidfd_open(pid)
    signal.pidfd_send_signal(process, signal.SIGKILL)
    select.select([process], [], [])
    os.close(process)


class Host:
    def __init__(self, number: int) -> None:
        self.number, self.name = number, f"host-{number}"
        self.directory = Path(os.environ["FLOCKER_SOCKET"]).parent.with_name(self.name)
        self.launcher = int(run("pgrep", "-f", f"^nsenter .* --socket {self.directory}/api.sock"))
        words = Path(f"/proc/{self.launcher}/cmdline").read_text().split("\0")[:-1]
        self.launch = [word for word in words if word != "--exit-with-parent"]
        variables = Path(f"/proc/{self.launcher}/environ").read_text().split("\0")[:-1]
        self.environment = dict(variable.split("=", 1) for variable in variables)
        # The switch's end of the cable: taking down the host's end would delete its routes.
        (link,) = json.loads(run("nsenter", f"--target={self.agent()}", "--net", "ip", "-json", "link", "show", "net"))
        links = json.loads(run("ip", "-json", "link"))
        self.cable = next(peer["ifname"] for peer in links if peer["ifindex"] == link["link_index"])

    def agent(self) -> int:
        return int(run("pgrep", "-P", str(self.launcher)))

    def flocker(self, *words: str, check: bool = True) -> str:
        return run(os.environ.get("FLOCKER_BIN", "flocker"), f"--socket={self.directory}/api.sock", *words, check=check)

    def docker(self, *words: str, check: bool = True) -> str:
        return run("docker", f"--host=unix://{self.directory}/docker.sock", *words, check=check)

    def state_directory(self) -> Path:
        """With the host's own mounts."""
        options = dict(itertools.pairwise(self.launch))
        return Path(f"/proc/{options['--target']}/root{options['--state-dir']}")

    def volume_directory(self, volume_id: str) -> Path:
        return self.state_directory() / "pool/flocker/volumes" / volume_id.replace("-", "")

    def start_agent(self) -> None:
        with (self.directory / "agent.log").open("a") as log:
            self.launcher = subprocess.Popen(self.launch, env=self.environment, stdout=log, stderr=log).pid

    def kill_agent(self) -> None:
        kill_and_wait(self.agent())

    def disconnect(self) -> None:
        run("ip", "link", "set", self.cable, "down")

    def connect(self) -> None:
        run("ip", "link", "set", self.cable, "up")

    def kill(self) -> None:
        """Docker and the page cache survive, because `hosts` cannot boot a machine again."""
        self.disconnect()
        self.kill_agent()
        while containers := self.docker("ps", "--quiet").split():
            self.docker("kill", *containers, check=False)

    def revive(self) -> None:
        self.connect()
        self.start_agent()

    def print_state(self) -> None:
        say(f"--- {self.name}\n{self.flocker('status', check=False)}\n{run('tail', '-n30', f'{self.directory}/agent.log')}")


def start_hosts(
    count: int, images: Sequence[str], *, agents: bool = True, spread: bool = True, real_disk: bool = False, prelude: Path | None = None
) -> list[Host]:
    """Runs the calling script again beside new hosts, and returns only in that run.

    Every host has the images; without `spread`, the others must fetch them from the first. Without `agents`, the hosts are
    in $FLOCKER_HOSTS and the list is empty. Bash reads `prelude` before the second run.
    """
    script = os.path.realpath(sys.argv[0])
    if os.environ.get(INSIDE) != script:
        paths = ["FLOCKER_BIN", "CARGO_TARGET_DIR", *["COMPOSE_BIN"] * ("/" in COMPOSE)]
        os.environ |= {name: os.path.abspath(os.environ[name]) for name in paths if name in os.environ}
        os.environ[INSIDE] = script
        if real_disk:
            os.environ["FLOCKER_TEST_REAL_DISK"] = "1"
        launcher = os.environ.get("HOSTS_BIN", str(ROOT / "scripts/hosts"))
        options = [f"--hosts={count}", f"--images={','.join(images)}", *["--no-agents"] * (not agents)]
        shell = ["bash", "-ec", '. "$0"; exec "$@"', str(prelude)] if prelude else []
        sys.stdout.flush()
        os.execvp(launcher, [launcher, *options, "--", *shell, sys.executable, script, *sys.argv[1:]])
    if not agents:
        return []
    hosts = [Host(number) for number in range(1, count + 1)]
    archives = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "images"

    def load_images(host: Host) -> None:
        for image in images:
            if not host.docker("images", "--quiet", f"{image}:debian"):
                host.docker("load", f"--input={archives}/{image}.tar")

    if spread:
        in_parallel(load_images, hosts)
    return hosts


def client_service(example: str, image: str = "drivers") -> dict[str, object]:
    """A Compose service that gives `Client` a container on every host."""
    return {
        "image": f"{image}:debian",
        "command": ["sleep", "1000000"],
        "init": True,
        "expose": [],
        "labels": {"check-members": example},
        "deploy": {"mode": "global"},
    }


class Client:
    """Runs a program such as client.py in the container of `client_service(example)`.

    It goes through Docker, so that it works without the agent.
    """

    def __init__(self, host: Host, example: str, program: str = "client.py") -> None:
        self.host = host
        self.example = example
        self.program = ROOT / "scripts/shared/clients" / program
        self.lock = threading.Lock()
        self.process: subprocess.Popen[str] | None = None

    def start(self) -> subprocess.Popen[str]:
        containers = self.host.docker("ps", "--quiet", f"--filter=label=check-members={self.example}").split()
        if not containers:
            time.sleep(2)
            raise CheckError(f"no client runs on {self.host.name}")
        program = ["python3", "-c", self.program.read_text(), self.example, PASSWORD]
        command = ["docker", f"--host=unix://{self.host.directory}/docker.sock", "exec", "-i", containers[0], *program]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def ask(self, *words: object) -> list[str]:
        with self.lock:
            if not self.process or self.process.poll() is not None:
                self.process = self.start()
            requests, answers = self.process.stdin, self.process.stdout
            assert requests and answers
            try:
                os.write(requests.fileno(), f"{' '.join(map(str, words))}\n".encode())
                answer = answers.readline() if select.select([answers], [], [], PATIENCE_SECONDS)[0] else ""
            except BrokenPipeError:
                answer = ""
            if not answer.endswith("\n"):
                self.process.kill()
                self.process.wait()
                raise CheckError(f"the client on {self.host.name} does not answer")
        if not answer.startswith("ok "):
            raise CheckError(answer.strip())
        return answer.split()[1:]
