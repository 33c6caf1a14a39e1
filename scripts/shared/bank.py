"""A database of accounts on simulated hosts, with clients that remember each commit that was acknowledged.

A copy of it is sound if it passes the database's own check, its balances agree, and it has the commits that it must have.
"""

import contextlib
import itertools
import json
import os
import random
import select
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from shared.commands import require, run, say, wait_for
from shared.engines import ACCOUNTS, Engine
from shared.hosts import Host

CLIENTS = 3
# How long a client waits for an answer before it says so, and connects again.
ANSWER_SECONDS = 20
BALANCES = "select sum(balance) from accounts union select coalesce(sum(amount), 0) from commits"


def expect(holds: object, what: str) -> None:
    require(holds, f"expected that {what}")


def until(what: str, probe: Callable[[], object]) -> None:
    wait_for(lambda: expect(probe(), what), seconds=75)


@contextlib.contextmanager
def scratch() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory)


class Bank:
    """One service with one volume. Commands and clients use the host `front`."""

    def __init__(self, engine: Engine, hosts: list[Host], project: str, service: str, volume: str) -> None:
        self.engine = engine
        self.hosts = hosts
        self.front = hosts[-1]
        self.project = project
        self.service = service
        self.volume = volume
        self.numbers = itertools.count()
        # When each transaction was sent, and when its commit was acknowledged.
        self.sent: dict[int, float] = {}
        self.commits: dict[int, float] = {}
        self.last_error = ""

    def flocker(self, *words: str, check: bool = True) -> str:
        return self.front.flocker(*words, check=check)

    @property
    def address(self) -> str:
        return self.engine.address(f"10.77.0.{self.front.number}")

    def query(self, text: str) -> list[str]:
        return self.engine.query(self.address, text)

    def deploy_with(self, keys: Mapping[str, object], policy: Mapping[str, object], *options: str) -> str:
        """`keys` are added to the service, and `policy` is the volume's x-flocker."""
        engine = self.engine
        service = {
            "image": f"{engine.image}:debian",
            "restart": "always",
            "ports": [f"{engine.port}:{engine.port}"],
            "volumes": [f"{self.volume}:{engine.mount}"],
            **engine.keys,
            **keys,
        }
        volume = {"x-flocker": policy} if policy else {}
        with scratch() as directory:
            file = directory / "compose.yaml"
            file.write_text(json.dumps({"name": self.project, "services": {self.service: service}, "volumes": {self.volume: volume}}))
            return self.flocker("deploy", "--wait", *options, str(file))

    def until_answering(self) -> None:
        until(f"{self.service} answers", lambda: self.query("select 1"))

    def create_tables(self) -> None:
        self.until_answering()
        self.query(self.engine.schema)

    def details(self) -> Any:
        return json.loads(self.flocker("volume", "show", self.volume, "--json"))

    def status(self) -> Any:
        volumes = json.loads(self.flocker("volume", "ls", "--json"))["volumes"]
        return next(volume for volume in volumes if volume["name"] == self.volume)

    def holders(self) -> list[Host]:
        """The master, and then the replicas."""
        status = self.status()
        expect(status["master"], f"{self.volume} has a master")
        by_name = {host.name: host for host in self.hosts}
        return [by_name[replica["node"]] for replica in status["replicas"]]

    def master(self) -> Host:
        return wait_for(self.holders)[0]

    def replica(self) -> Host:
        return wait_for(self.holders)[1]

    def directory(self, host: Host) -> Path:
        return host.volume_directory(self.details()["id"])

    def branches(self) -> set[str]:
        return {branch for copy in self.details()["copies"] for branch in copy["branches"]}

    def is_split(self) -> bool:
        return bool((self.details().get("log_directory") or {}).get("split"))

    def until_split(self, split: bool = True) -> None:
        until(f"split is {split} for {self.volume}", lambda: self.is_split() == split)

    def check_server(self, address: str, commits: set[int]) -> set[int]:
        """Returns all commits that the server has."""
        self.engine.check_tables(address)
        expect(len(self.engine.query(address, BALANCES)) == 1, f"the balances of {self.service} agree")
        found = set(map(int, self.engine.query(address, "select number from commits")))
        expect(commits <= found, f"{self.service} has lost no commit, but it lacks {len(commits - found)}")
        return found

    def check_copy(self, copy: Path, commits: set[int]) -> set[int]:
        with self.engine.started(copy) as address:
            return self.check_server(address, commits)

    def check_export(self, commits: set[int], *source: str) -> set[int]:
        with scratch() as copy:
            self.flocker("volume", "export", *source, f"--tar={copy}/tar")
            run("tar", "-xf", f"{copy}/tar", "-C", copy)
            return self.check_copy(copy, commits)

    def snapshot(self, *options: str) -> tuple[str, set[int]]:
        """A new snapshot, and the commits that it must have."""
        commits = set(self.commits)
        return json.loads(self.flocker("snapshot", "create", self.volume, "--json", *options))["snapshot"], commits

    def snapshots(self) -> Any:
        return json.loads(self.flocker("snapshot", "ls", self.volume, "--json"))["snapshots"]

    def first_since(self, snapshot: str, host: Host) -> str:
        """The id of that snapshot, or of the first later one that the host has. A replica may skip a snapshot."""

        def place(name: str) -> list[int]:
            return [int(part) for part in name.split("/")]

        held = [one for one in self.snapshots() if host.name in one["nodes"] and place(one["name"]) >= place(snapshot)]
        expect(held, f"{host.name} has the snapshot {snapshot} of {self.volume}")
        return str(min(held, key=lambda one: place(one["name"]))["id"])

    def check_stored(self, host: Host, snapshot: str, commits: set[int]) -> None:
        """Copies it from the host's pool, which is much faster than an export."""

        def copy_to(copy: Path) -> None:
            source = self.directory(host) / "snapshots" / self.first_since(snapshot, host)
            run("find", copy, "-mindepth", 1, "-delete")
            run("cp", "-a", "--sparse=never", "--reflink=never", f"{source}/.", copy)
            expect(source.exists(), "the snapshot is not pruned while it is copied")

        with scratch() as copy:
            wait_for(copy_to, copy, seconds=75)
            self.check_copy(copy, commits)

    def check_snapshot(self) -> None:
        self.check_stored(self.master(), *self.snapshot())

    def keep_only(self, commits: set[int]) -> None:
        self.commits = {number: at for number, at in self.commits.items() if number in commits}

    def until_written(self) -> None:
        count = len(self.commits) + 20
        wait_for(lambda: expect(len(self.commits) > count, f"commits succeed in {self.service} ({self.last_error})"), seconds=75)

    def transact(self, requests: int, answers: int, stop: threading.Event) -> bool:
        """Sends one transaction to a client's input. False if the client has ended, or must end."""
        number = next(self.numbers)
        amount = random.randint(-1000, 1000)
        account = random.randint(1, ACCOUNTS)
        update = f"update accounts set balance = balance + {amount}, filler = repeat('{number}', 20) where id = {account}"
        self.sent[number] = time.monotonic()
        with contextlib.suppress(BrokenPipeError):
            os.write(requests, f"begin; {update}; insert into commits values ({number}, {amount}); commit; select 1;\n".encode())
        while not select.select([answers], [], [], 0.1)[0]:
            if stop.is_set():
                return False
            if time.monotonic() > self.sent[number] + ANSWER_SECONDS:
                say(f"a client of {self.service} has had no answer for {ANSWER_SECONDS} s")
                return False
        if not os.read(answers, 100):
            return False
        self.commits[number] = time.monotonic()
        return True

    def write(self, stop: threading.Event) -> None:
        while not stop.wait(0.1):
            command = self.engine.client(self.address)
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as client:
                assert client.stdin and client.stdout and client.stderr
                while not stop.wait(0.02) and self.transact(client.stdin.fileno(), client.stdout.fileno(), stop):
                    pass
                client.kill()
                self.last_error = client.stderr.read().decode(errors="replace").strip() or self.last_error

    @contextlib.contextmanager
    def load(self) -> Iterator[None]:
        stop = threading.Event()
        threads = [threading.Thread(target=self.write, args=[stop], daemon=True) for _ in range(CLIENTS)]
        for thread in threads:
            thread.start()
        try:
            self.until_written()
            yield
        finally:
            stop.set()
        for thread in threads:
            thread.join()
