"""Load generators. Each returns a rate per second, and fails if a request does."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from shared.commands import CheckError, require, run, wait_for

ENDLESS = 2_000_000_000
# One transaction for each row, with a write-ahead log that is synced at each commit.
SQLITE_INSERTS = """
import sqlite3, sys, time
database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.executescript("pragma journal_mode = wal; pragma synchronous = full; drop table if exists rows; create table rows (text)")
seconds = int(sys.argv[2])
end = time.monotonic() + seconds
while time.monotonic() < end:
    database.execute("insert into rows values (hex(randomblob(50)))")
print(database.total_changes / seconds)
"""


@dataclass(frozen=True)
class Target:
    """A server's address, and the command that starts a client where that address is valid."""

    host: str
    launcher: Sequence[str] = ()
    port: int | None = None

    def run(self, program: str, *options: object, timeout: float = 900) -> str:
        port = ["-p" if program.startswith("redis") else "--port", self.port] if self.port else []
        return run(*self.launcher, program, "--host" if program == "mongosh" else "-h", self.host, *port, *options, timeout=timeout)


def figure(pattern: str, output: str) -> float:
    found = re.search(pattern, output)
    if not found:
        raise CheckError(f"no result in:\n{output}")
    return float(found[1])


def wrk(url: str, host: str, seconds: int) -> float:
    output = run("wrk", "-t1", "-c4", f"-d{seconds}", "-H", f"Host: {host}", url)
    require("Non-2xx" not in output and "Socket errors" not in output, f"requests failed:\n{output}")
    return figure(r"Requests/sec: *([\d.]+)", output)


def store_redis_value(target: Target, key: str, size: int) -> None:
    wait_for(target.run, "redis-cli", "-e", "setrange", key, size - 1, "x")


def redis_benchmark(target: Target, options: str) -> float:
    return figure(r'","([\d.]+)"', target.run("redis-benchmark", "--csv", *options.split(), timeout=120))


def initialize_pgbench(target: Target, scale: int) -> None:
    target.run("pgbench", "-Upostgres", "--initialize", "--quiet", f"--scale={scale}", "postgres", timeout=3600)


def pgbench(target: Target, seconds: int, *options: str) -> float:
    output = target.run("pgbench", "-Upostgres", "--client=8", f"--time={seconds}", *options, "postgres", timeout=seconds + 120)
    require(not re.search(r"failed transactions: [1-9]", output), f"transactions failed:\n{output}")
    return figure(r"tps = ([\d.]+)", output)


def rate_of_endless(target: Target, seconds: int, count: Callable[[], float], program: str, *options: object) -> float:
    """Runs a load that has no time limit of its own, and asks the server how much it has done."""
    before = count()
    # mariadb-slap reports a failed query on the standard error, and its other clients go on.
    limit = ["sh", "-c", f'timeout {seconds} "$@" 2>&1; [ $? = 124 ]', "sh"]
    output = replace(target, launcher=[*target.launcher, *limit]).run(program, *options, timeout=seconds + 120)
    require("error" not in output.lower(), f"requests failed:\n{output}")
    return (count() - before) / seconds


def mariadb_inserts(target: Target, seconds: int) -> float:
    login = ["-uroot", "-psecret"]
    target.run("mariadb", *login, "-e", "drop database if exists mysqlslap")

    def inserts() -> float:
        return figure(r"(\d+)", target.run("mariadb", *login, "-Ne", "show global status like 'Com_insert'"))

    load = ["--auto-generate-sql", "--auto-generate-sql-load-type=write", "--auto-generate-sql-add-autoincrement"]
    return rate_of_endless(target, seconds, inserts, "mariadb-slap", *login, "--concurrency=8", f"--number-of-queries={ENDLESS}", *load)


def redis_sets(target: Target, seconds: int, keys: int) -> float:
    def commands() -> float:
        return figure(r"total_commands_processed:(\d+)", target.run("redis-cli", "info", "stats"))

    return rate_of_endless(target, seconds, commands, "redis-benchmark", "--csv", "-t", "set", "-d", 100, "-r", keys, "-n", ENDLESS)


def mongo_inserts(target: Target, seconds: int) -> float:
    """Each insert waits for the journal."""
    insert = "{op: 'insert', ns: 'test.rows', doc: {text: {'#RAND_STRING': [100]}}, writeCmd: true, writeConcern: {j: true}}"
    script = f"""db.rows.drop();
        const result = benchRun({{ops: [{insert}], parallel: 8, seconds: {seconds}, host: db.getMongo().host}});
        print(Number(result.errCount) ? tojson(result) : 'rate ' + result.insert)"""
    return figure(r"rate ([\d.]+)", target.run("mongosh", "--quiet", "--eval", script, timeout=seconds + 120))


def sqlite_inserts(container: str, file: str, seconds: int) -> float:
    return float(run("docker", "exec", container, "python3", "-c", SQLITE_INSERTS, file, seconds, timeout=seconds + 120))
