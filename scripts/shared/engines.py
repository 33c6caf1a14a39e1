"""What the checks need to know of PostgreSQL and MariaDB: a service, a client, the server's own check, and a start on a copy.

Copies are started by this machine's servers, which must have the images' versions. Both services have a small log,
so that it is reused, and checkpoints run, all the time.
"""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path

from shared.commands import CheckError, require, run, spawn, wait_for

QUERY_SECONDS = 120
TABLES = """
create table accounts (id int primary key, balance bigint, filler char(200));
create index by_balance on accounts (balance);
create table commits (number int primary key, amount int);
"""
ACCOUNTS = 10_000


class Engine(ABC):
    """An address is a string that only the engine's own methods read."""

    name: str
    image: str
    mount: str
    port: int
    # The service's `environment` and `command`.
    keys: dict[str, object]
    # Statements that create the tables.
    schema: str
    # Statements that write more than the log holds, and so force a checkpoint.
    churn: str

    @abstractmethod
    def address(self, host: str) -> str:
        """The address of the published port."""

    @abstractmethod
    def client(self, address: str) -> list[str]:
        """A command that runs the statements of its input, prints each result at once, and exits at the first error."""

    @abstractmethod
    def check_tables(self, address: str) -> None:
        """Runs the database's own check of its tables and indexes."""

    @abstractmethod
    def started(self, copy: Path) -> contextlib.AbstractContextManager[str]:
        """Runs a server on a copy of the volume, and yields its address."""

    def query(self, address: str, text: str, seconds: float = QUERY_SECONDS) -> list[str]:
        return run(*self.client(address), text=text, timeout=seconds).splitlines()


def postgres_program(name: str) -> str:
    return str(max(Path("/usr/lib/postgresql").glob("*/bin")) / name)


class Postgres(Engine):
    def __init__(self) -> None:
        self.name = "postgres"
        self.image = "postgres-auth"
        self.mount = "/var/lib/postgresql"
        self.port = 5432
        environment = {
            "PGDATA": f"{self.mount}/cluster",
            "POSTGRES_HOST_AUTH_METHOD": "trust",
            "POSTGRES_PASSWORD": "secret",
            "POSTGRES_INITDB_ARGS": "--wal-segsize=1 --data-checksums",
        }
        self.keys = {"environment": environment, "command": ["-c", "min_wal_size=8MB", "-c", "max_wal_size=16MB"]}
        self.schema = f"create extension amcheck; {TABLES} insert into accounts select generate_series(1, {ACCOUNTS}), 0, '';"
        self.churn = """drop table if exists bulk; create table bulk as select repeat('x', 1000) from generate_series(1, 20000);
            checkpoint; drop table bulk;"""

    def address(self, host: str) -> str:
        return f"host={host} user=postgres connect_timeout=20"

    def client(self, address: str) -> list[str]:
        return [postgres_program("psql"), "-XAtq", "--set=ON_ERROR_STOP=1", address]

    def check_tables(self, address: str) -> None:
        run(postgres_program("pg_amcheck"), "--heapallindexed", "--schema=public", address)

    @contextlib.contextmanager
    def started(self, copy: Path) -> Iterator[str]:
        (copy / "cluster/postmaster.pid").unlink(missing_ok=True)
        run("chown", "-R", "postgres:", copy)
        as_postgres = ("setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups")
        control = (*as_postgres, postgres_program("pg_ctl"), f"--pgdata={copy}/cluster")
        try:
            run(*control, "start", f"--log={copy}/output", f"--options=-h '' -k {copy} -c fsync=off -c shared_buffers=16MB")
        except CheckError as error:
            raise CheckError((copy / "output").read_text()) from error
        try:
            yield self.address(str(copy))
        finally:
            run(*control, "stop", "--mode=immediate")


class MariaDb(Engine):
    LOG_SIZE = "--innodb-log-file-size=4M"

    def __init__(self) -> None:
        self.name = "mariadb"
        self.image = "mariadb-auth"
        self.mount = "/var/lib/mysql"
        self.port = 3306
        self.keys = {"environment": {"MARIADB_ROOT_PASSWORD": "secret", "MARIADB_DATABASE": "bank"}, "command": [self.LOG_SIZE]}
        self.schema = f"{TABLES} insert into accounts select seq, 0, '' from seq_1_to_{ACCOUNTS};"
        self.churn = "create or replace table bulk as select repeat('x', 250) as filler from seq_1_to_30000; drop table bulk;"

    def address(self, host: str) -> str:
        return f"--host={host}"

    def client(self, address: str) -> list[str]:
        options = ["--no-defaults", "--batch", "--unbuffered", "--skip-column-names", "--skip-reconnect", "--connect-timeout=20"]
        return ["mariadb", *options, "-uroot", "-psecret", address, "bank"]

    def check_tables(self, address: str) -> None:
        lines = self.query(address, "check table accounts, commits extended")
        require([line.split("\t")[2:] for line in lines] == [["status", "OK"]] * 2, f"CHECK TABLE fails: {lines}")

    @contextlib.contextmanager
    def started(self, copy: Path) -> Iterator[str]:
        address = f"--socket={copy}/socket"
        output = copy / "output"
        options = ["--no-defaults", "--user=root", "--skip-networking", "--innodb-buffer-pool-size=32M", self.LOG_SIZE]
        server = spawn("/usr/sbin/mariadbd", *options, f"--datadir={copy}", address, log=output)
        try:
            wait_for(lambda: require(server.poll() is not None or "ready for conn" in output.read_text(), "no start"), interval=0.02)
            require(server.poll() is None, output.read_text())
            yield address
        finally:
            server.kill()
            server.wait()


ENGINES = {engine.name: engine for engine in (Postgres(), MariaDb())}
