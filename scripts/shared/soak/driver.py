"""The two phases, each among its own machines. They share only the working directory."""

import itertools
import json
import os
import secrets
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from shared.commands import CheckError, require, say, wait_for
from shared.soak import cluster, plan, verdicts
from shared.soak.applications import APPLICATIONS, Application
from shared.soak.cluster import HERE, flocker
from shared.soak.plan import HOSTS, Fault, Round
from shared.soak.verdicts import Alert, History, Incident, Verdict, Write

RECEIVER_PORT = 8099
# A run of this length or more continues until it has enough rounds for every verdict.
JUDGED_SECONDS = 1800
WRITE_INTERVAL_SECONDS = 6
BACKUP_INTERVAL_SECONDS = 600
# Members return to an undrained host one at a time.
RECOVERY_SECONDS = 600
# An alert about a backup ends with the next backup.
RESOLUTION_SECONDS = BACKUP_INTERVAL_SECONDS + 180


def start_receiver(history: History) -> None:
    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            if self.path == "/runs":
                history.runs.append(body)
            else:
                alert = json.loads(body)
                history.alerts.append(Alert(alert["id"], alert["state"], alert["text"], time.time(), alert.get("kind")))
                say(f"alert {alert['state']}: {alert['text']}")
            self.send_response_only(204)
            self.end_headers()

    threading.Thread(target=ThreadingHTTPServer((HERE, RECEIVER_PORT), Receiver).serve_forever, daemon=True).start()


class Client(threading.Thread):
    """Writes to one application through one host."""

    def __init__(self, application: Application, host: int, history: History) -> None:
        super().__init__(daemon=True)
        self.application = application
        self.host = host
        self.history = history
        self.writing = threading.Lock()
        self.last: Write | None = None

    def run(self) -> None:
        for number in itertools.count():
            with self.writing:
                self.last = self.write(f"k{self.host}x{number}k")
                self.history.writes.append(self.last)
            time.sleep(WRITE_INTERVAL_SECONDS)

    def write(self, key: str) -> Write:
        began = time.time()
        try:
            self.application.write(self.host, key)
        except CheckError as error:
            return Write(self.application.name, key, began, time.time(), str(error))
        return Write(self.application.name, key, began, time.time())

    def require_write(self, since: float) -> None:
        last = self.last
        require(last and last.began > since and last.error is None, f"no new write through host-{self.host}: {last}")


def contents(applications: Sequence[Application], host: int) -> dict[str, list[str]]:
    return {f"{one.name} {store}": sorted(one.read(host, store)) for one in applications for store in one.stores}


class Soak:
    def __init__(self, applications: Sequence[Application], results: dict[str, Verdict]) -> None:
        self.applications = applications
        self.results = results
        self.history = History()
        self.clients = [Client(application, host, self.history) for application in applications for host in HOSTS]
        self.failed_commands: list[str] = []

    def run(self, old: Path, seed: int, seconds: int) -> None:
        new = os.environ["FLOCKER_BIN"]
        os.environ["FLOCKER_BIN"] = str(old)
        self.set_up()
        began = time.time()
        try:
            for client in self.clients:
                client.start()
            self.await_recovery()
            os.environ["FLOCKER_BIN"] = new
            self.upgrade()
            self.play_rounds(seed, seconds)
            self.finish()
        finally:
            Path("history.json").write_text(json.dumps(asdict(self.history)))
            self.results["planned operations succeed"] = self.failed_commands
            self.results["the job runs once for each time"] = verdicts.wrong_runs(self.history, began, time.time())
            self.results.update(verdicts.judge(self.history))
        say(f"making the last backup; the verdicts so far:\n{verdicts.table(self.results)}")
        flocker("backup", "create")

    def play_rounds(self, seed: int, seconds: int) -> None:
        deadline = time.monotonic() + seconds
        least = verdicts.MIN_SAMPLES if seconds >= JUDGED_SECONDS else 0
        replicated = 0.0
        for count, planned in enumerate(plan.rounds(seed, [application.name for application in self.applications]), start=1):
            if planned.fault:
                # Otherwise the fault would excuse the writes that the undisturbed operation has lost.
                time.sleep(max(0, replicated - time.monotonic()))
            self.play(planned)
            if planned.fault and count >= least and time.monotonic() > deadline:
                return
            if not planned.fault and not planned.is_extra:
                replicated = time.monotonic() + verdicts.LAG_SECONDS

    def set_up(self) -> None:
        start_receiver(self.history)
        authority = cluster.start_authority()
        cluster.install()
        for application in self.applications:
            say(f"deploying {application.name}")
            application.deploy()
            if application.has_site:
                flocker("-p", application.name, "https", "enable", f"{application.name}.example.com", "--service=web", *authority)
            application.prepare()
        Path("backups").mkdir()
        Path("recovery.key").write_text(secrets.token_hex(24))
        flocker("backup", "enable", Path("backups").resolve(), "--key-file=recovery.key", f"--every={BACKUP_INTERVAL_SECONDS}s", "--keep=3")
        wait_for(cluster.require_health, interval=2)
        for host in HOSTS:
            wait_for(contents, self.applications, host, interval=2)
        flocker("notify", "add", "soak", f"http://{HERE}:{RECEIVER_PORT}/alerts")
        flocker("notify", "test")

    @contextmanager
    def withdrawn(self, host: int) -> Iterator[None]:
        """Takes a host out of the load balancer, as docs/UPGRADING.md advises."""
        with ExitStack() as stack:
            for client in self.clients:
                if client.host == host:
                    stack.enter_context(client.writing)
            yield

    def upgrade(self) -> None:
        for host in HOSTS:
            say(f"upgrading host-{host}")
            with self.withdrawn(host):
                answer = json.loads(flocker("upgrade", "--yes", "--discard-files", "--json", f"--node=host-{host}"))
            require(answer["nodes"] == [f"host-{host}"], f"host-{host} was not upgraded: {answer}")
        self.await_recovery()
        self.history.operations.append("upgrade")

    def await_recovery(self) -> None:
        wait_for(cluster.require_health, seconds=RECOVERY_SECONDS, interval=2)
        since = time.time()
        for client in self.clients:
            wait_for(client.require_write, since, interval=2)

    def operate(self, planned: Round) -> None:
        application = APPLICATIONS[planned.application]
        node = f"host-{planned.host}"
        match planned.operation:
            case "move":
                # A member has no other host to go to.
                moved = application if application.movable else APPLICATIONS["jobs"]
                for service in moved.movable:
                    cluster.move(moved.name, service, planned.host)
            case "drain":
                flocker("node", "drain", node)
                flocker("node", "undrain", node)
            case "update":
                application.deploy()
            case "restart":
                flocker("-p", application.name, "restart", *application.movable)
            case "restore point":
                flocker("-p", application.name, "snapshot", "create", "--all")
            case "backup":
                flocker("-p", application.name, "backup", "create")
            case "rebalance":
                flocker("rebalance")
            case unknown:
                raise ValueError(unknown)

    def play(self, planned: Round) -> None:
        say(str(planned))
        if planned.fault:
            self.disturb(planned, planned.fault)
        else:
            try:
                self.operate(planned)
            except CheckError as error:
                self.failed_commands.append(str(error))
            if not planned.is_extra:
                self.history.operations.append(planned.operation)
        # A new image in each round, so that old ones must be removed.
        APPLICATIONS["jobs"].deploy()
        self.await_recovery()
        for resource, places in cluster.usage().items():
            for place, value in places.items():
                self.history.samples.setdefault(resource, {}).setdefault(place, []).append(value)

    def disturb(self, planned: Round, fault: Fault) -> None:
        with ThreadPoolExecutor() as pool:
            operation = pool.submit(self.operate, planned)
            time.sleep(fault.delay_seconds)
            began = time.time()
            with cluster.fault(fault.kind, fault.host):
                time.sleep(fault.seconds)
            ended = time.time()
        try:
            if error := operation.exception():
                say(f"repeating the command that met the fault: {error}")
                wait_for(self.operate, planned, interval=2)
            self.await_recovery()
        finally:
            self.history.incidents.append(Incident(fault.kind, f"host-{fault.host}", began, ended, time.time()))

    def finish(self) -> None:
        # The verdict names the alerts that stay.
        with suppress(CheckError):
            wait_for(lambda: require(not verdicts.unresolved_alerts(self.history), "an alert is open"), seconds=RESOLUTION_SECONDS)
        for client in self.clients:
            client.writing.acquire()
        stored = wait_for(self.settled_contents, interval=2)
        Path("stored.json").write_text(json.dumps(stored))
        for application in self.applications:
            for store, durability in application.stores.items():
                name = f"{application.name} {store}"
                self.results[f"{name} are kept"] = verdicts.lost_writes(self.history, application.name, durability, set(stored[name]))

    def settled_contents(self) -> dict[str, list[str]]:
        stored = contents(self.applications, 1)
        time.sleep(5)
        require(stored == contents(self.applications, 2), "the data changes without clients")
        return stored


def restore(applications: Sequence[Application], results: dict[str, Verdict]) -> None:
    """No certificate authority runs, so HTTPS works only with the restored certificates."""
    history = History()
    start_receiver(history)
    cluster.install()
    say("restoring")
    flocker("backup", "restore", "--all", "--from", Path("backups").resolve(), "--key-file=recovery.key")
    before = json.loads(Path("stored.json").read_text())
    after = wait_for(contents, applications, 1, interval=2)
    for application in applications:
        for store, durability in application.stores.items():
            name = f"{application.name} {store}"
            # Celery may still deliver a task that a killed worker had reserved.
            found = set(after[name]) & set(before[name]) if durability == "queued" else set(after[name])
            results[f"{name} are restored"] = verdicts.differences(before[name], found)
        for host in HOSTS:
            wait_for(application.read, host, interval=2)
            application.write(host, f"restored{host}")
    flocker("notify", "test", "soak")
    wait_for(lambda: require(history.runs, "the restored job does not run"), interval=2)
