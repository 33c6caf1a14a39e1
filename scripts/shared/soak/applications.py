"""The projects, and how a client writes a key to each and reads all keys back. A write is never repeated."""

import os
from abc import ABC, abstractmethod
from collections.abc import Mapping

from shared.commands import ROOT, require, run, wait_for
from shared.hosts import PASSWORD
from shared.soak.cluster import CURL, address, flocker
from shared.soak.verdicts import Durability

VARIABLES = {
    "PORT1": "8000",
    "DB_PASSWORD": PASSWORD,
    "CLUSTER_PASSWORD": PASSWORD,
    "PATRONI_IMAGE": "patroni:debian",
    "ETCD_IMAGE": "etcd:debian",
}


class Application(ABC):
    name: str
    images: tuple[str, ...]
    files: tuple[str, ...]
    movable: tuple[str, ...] = ()
    has_site = True
    stores: Mapping[str, Durability]
    revision = 0

    def deploy(self) -> None:
        """Each deployment is a new release."""
        self.revision += 1
        os.environ.update(VARIABLES, REVISION=str(self.revision))
        flocker("deploy", "-p", self.name, *(f"--file={ROOT / file}" for file in self.files), "--wait")

    def fetch(self, host: int, path: str, *options: str) -> str:
        site = f"{self.name}.example.com"
        trust = ("--cacert", "root.pem", "--resolve", f"{site}:443:{address(host)}")
        answer = run(*CURL, *trust, "--write-out", "%{http_code}", f"https://{site}/{path}", *options)
        require(answer.endswith("200"), f"/{path} has status {answer[-3:]}: {answer[:-3][-300:]}")
        return answer[:-3].strip()

    def prepare(self) -> None:
        wait_for(self.read, 1, interval=2)

    @abstractmethod
    def write(self, host: int, key: str) -> None: ...

    @abstractmethod
    def read(self, host: int, store: str = "") -> list[str]: ...


class WordPress(Application):
    name = "wordpress"
    images = ("wordpress", "mariadb-auth")
    files = ("tests/soak/wordpress/compose.yaml",)
    movable = ("db", "web")
    stores: Mapping[str, Durability] = {"posts": "replicated", "uploads": "replicated"}

    def prepare(self) -> None:
        wait_for(self.fetch, 1, "wp-admin/install.php", interval=2)
        form = "weblog_title=Soak&user_name=admin&admin_password=pw&admin_password2=pw&pw_weak=1&admin_email=admin@example.com"
        require("Success!" in self.fetch(1, "wp-admin/install.php?step=2", "--data", form), "WordPress is not installed")
        script = (ROOT / "tests/soak/wordpress/soak.php").read_text()
        flocker("-p", self.name, "exec", "-T", "web", "sh", "-c", 'printf %s "$0" >soak.php', script)

    def write(self, host: int, key: str) -> None:
        require(self.fetch(host, "soak.php", "--data", f"key={key}") == "stored", "the post or its upload was not stored")

    def read(self, host: int, store: str = "") -> list[str]:
        return self.fetch(host, f"soak.php?{store}").split()


class Django(Application):
    name = "django"
    images = ("django", "postgres-auth", "redis")
    files = ("tests/differential/django/compose.yaml", "tests/soak/django.yaml")
    movable = ("db", "redis")
    stores: Mapping[str, Durability] = {"orders": "replicated", "tasks": "queued"}

    def write(self, host: int, key: str) -> None:
        self.fetch(host, "order", "--data", f"item={key}")

    def read(self, host: int, store: str = "") -> list[str]:
        orders = (order.split("=") for order in self.fetch(host, "orders").split())
        return [key for key, shipments in orders if store == "orders" or shipments != "0"]


class Patroni(Application):
    name = "patroni"
    images = ("patroni", "etcd")
    files = ("examples/postgres-patroni/compose.yaml", "tests/soak/patroni.yaml")
    has_site = False
    stores: Mapping[str, Durability] = {"rows": "synchronous"}

    def query(self, host: int, statement: str) -> str:
        return run("psql", "-XAtq", f"postgres://postgres:{PASSWORD}@{address(host)}:5432/postgres", "-c", statement, timeout=120)

    def prepare(self) -> None:
        wait_for(self.query, 1, "create table if not exists written (key text primary key)", interval=2)

    def write(self, host: int, key: str) -> None:
        self.query(host, f"insert into written values ('{key}')")

    def read(self, host: int, store: str = "") -> list[str]:
        return self.query(host, "select key from written").split()


class Jobs(Application):
    """A scheduled job, and a server whose image is rebuilt for each release."""

    name = "jobs"
    images = ("busybox",)
    files = ("tests/soak/jobs/compose.yaml",)
    movable = ("web",)
    stores: Mapping[str, Durability] = {"files": "replicated"}

    def write(self, host: int, key: str) -> None:
        require(self.fetch(host, f"cgi-bin/keys?{key}", "--data", "") == "stored", "the file was not stored")

    def read(self, host: int, store: str = "") -> list[str]:
        return self.fetch(host, "cgi-bin/keys").split()


APPLICATIONS = {application.name: application for application in (WordPress(), Django(), Patroni(), Jobs())}
