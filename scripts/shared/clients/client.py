"""The database client of checks/members and checks/five-members. Its arguments are an example's name and the password.

Each line of input is a method of `Database` with its arguments, and is answered with "ok WORD..." or "error CAUSE".
"""

import base64
import http.client
import json
import socket
import sys
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from importlib import import_module
from typing import Any

EXAMPLE, PASSWORD = sys.argv[1:]
TIMEOUT = 5
TABLE = "CREATE TABLE IF NOT EXISTS written (id varchar(40) PRIMARY KEY)"


def fetch(address: str, path: str, body: object = None) -> Any:
    with closing(http.client.HTTPConnection(address, timeout=TIMEOUT)) as connection:
        connection.request("POST" if body else "GET", path, json.dumps(body) if body else None)
        response = connection.getresponse()
        if response.status != 200:
            raise OSError(response.read())
        return json.load(response)


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Database(ABC):
    """`number` is that of the member to use, if the database lets a client choose."""

    def __init__(self) -> None:
        self.connections: dict[str, Any] = {}

    def prepare(self) -> None:
        self.write("1", "first")

    @abstractmethod
    def write(self, number: str, key: str) -> None: ...

    @abstractmethod
    def read(self, number: str) -> list[str]: ...

    @abstractmethod
    def answers(self, member: str) -> object: ...

    def probe(self, *members: str) -> list[str]:
        with ThreadPoolExecutor(len(members)) as pool:
            outcomes = {member: pool.submit(self.answers, member) for member in members}
        return [member for member, outcome in outcomes.items() if not outcome.exception() and outcome.result()]


class Etcd(Database):
    def write(self, number: str, key: str) -> None:
        fetch(f"etcd{number}:2379", "/v3/kv/put", {"key": encode(key)})

    def read(self, number: str) -> list[str]:
        found = fetch(f"etcd{number}:2379", "/v3/kv/range", {"key": encode("\0"), "range_end": encode("\0")})
        return [base64.b64decode(pair["key"]).decode() for pair in found.get("kvs", [])]

    def answers(self, member: str) -> object:
        return fetch(f"{member}:2379", "/version")


class Sql(Database):
    @abstractmethod
    def connect(self, number: str) -> Any: ...

    def query(self, number: str, statement: str, *values: str) -> list[str]:
        """Returns the last column. A connection is kept until a statement fails."""
        connection = self.connections.pop(number, None) or self.connect(number)
        cursor = connection.cursor()
        cursor.execute(statement, values)
        self.connections[number] = connection
        return [row[-1] for row in cursor] if cursor.description else []

    def prepare(self) -> None:
        self.query("1", TABLE)

    def write(self, number: str, key: str) -> None:
        self.query(number, "INSERT INTO written VALUES (%s)", key)

    def read(self, number: str) -> list[str]:
        return self.query(number, "SELECT id FROM written")


class Patroni(Sql):
    def connect(self, number: str) -> Any:
        connection = import_module("psycopg2").connect(host="db", user="postgres", password=PASSWORD, connect_timeout=TIMEOUT)
        connection.autocommit = True
        return connection

    def answers(self, member: str) -> object:
        return fetch(f"{member}:8008", "/health") if member.startswith("pg") else Etcd().answers(member)


class Galera(Sql):
    def connect(self, number: str) -> Any:
        options = {"connect_timeout": TIMEOUT, "read_timeout": TIMEOUT, "init_command": "SET wsrep_sync_wait = 1"}
        return import_module("pymysql").connect(
            host=f"galera{number}", user="root", password=PASSWORD, database="app", autocommit=True, **options
        )

    def answers(self, member: str) -> object:
        # A kept connection would fail once after the member's restart.
        self.connections.pop(member[-1], None)
        return self.query(member[-1], "SHOW STATUS LIKE 'wsrep_cluster_status'") == ["Primary"]


class Mongo(Database):
    def __init__(self) -> None:
        super().__init__()
        self.connect = import_module("pymongo").MongoClient
        self.limits = {f"{limit}TimeoutMS": TIMEOUT * 1000 for limit in ("connect", "socket", "serverSelection")}
        self.written = self.connect(f"mongodb://root:{PASSWORD}@mongo1,mongo2,mongo3/?replicaSet=rs0", **self.limits).app.written

    def write(self, number: str, key: str) -> None:
        self.written.insert_one({"key": key})

    def read(self, number: str) -> list[str]:
        return list(self.written.distinct("key"))

    def answers(self, member: str) -> object:
        with self.connect(member, directConnection=True, **self.limits) as client:
            return client.admin.command("hello").get("setName")


class Redis(Database):
    def __init__(self) -> None:
        super().__init__()
        self.primary = self.connect("db")

    def connect(self, host: str) -> Any:
        port = 26379 if host.startswith("sentinel") else 6379
        return import_module("redis").Redis(host, port, password=PASSWORD, socket_timeout=TIMEOUT, decode_responses=True)

    def write(self, number: str, key: str) -> None:
        self.primary.sadd("written", key)

    def read(self, number: str) -> list[str]:
        return list(self.primary.smembers("written"))

    def answers(self, member: str) -> object:
        with self.connect(member) as client:
            return client.ping()


class ZooKeeper(Database):
    def call(self, number: str, method: str, path: str) -> Any:
        """A session is kept until a call fails."""
        client = self.connections.pop(number, None) or import_module("kazoo.client").KazooClient(f"zk-{number}:2181")
        client.logger.disabled = True
        try:
            client.start(timeout=2)
            result = getattr(client, f"{method}_async")(path).get(timeout=2)
        except Exception:
            client.stop()
            client.close()
            raise
        self.connections[number] = client
        return result

    def write(self, number: str, key: str) -> None:
        self.call(number, "create", f"/{key}")

    def read(self, number: str) -> list[str]:
        self.call(number, "sync", "/")
        return list(self.call(number, "get_children", "/"))

    def answers(self, member: str, command: bytes = b"conf") -> str:
        try:
            with socket.create_connection((member, 2181), timeout=TIMEOUT) as connection:
                connection.sendall(command)
                return connection.makefile().read()
        except OSError:
            return ""

    def ask_each(self, members: tuple[str, ...], command: bytes) -> list[str]:
        with ThreadPoolExecutor(len(members)) as pool:
            return list(pool.map(lambda member: self.answers(member, command), members))

    def sizes(self, *members: str) -> list[str]:
        """The number of servers that each is configured with: 0 during an election, and "-" if it is down."""
        return [str(answer.count("\nserver.")) if answer else "-" for answer in self.ask_each(members, b"conf")]

    def modes(self, *members: str) -> list[str]:
        """Whether each is the leader or a follower: "looking" during an election, and "-" if it is down."""
        answers = self.ask_each(members, b"srvr")
        return [(answer.partition("\nMode: ")[2] or "looking").split()[0] if answer else "-" for answer in answers]


def main() -> None:
    kinds: dict[str, type[Database]] = {
        "etcd": Etcd,
        "postgres-patroni": Patroni,
        "galera": Galera,
        "mongodb": Mongo,
        "redis-sentinel": Redis,
        "zookeeper": ZooKeeper,
    }
    database = kinds[EXAMPLE]()
    for line in sys.stdin:
        method, *arguments = line.split()
        try:
            print("ok", " ".join(getattr(database, method)(*arguments) or []), flush=True)
        except Exception as error:  # noqa: BLE001 - each driver has its own errors, and all count.
            print("error", *repr(error).split(), flush=True)


main()
