"""Real applications with their clients. Their Compose files have no key of Flocker's, and only one has a health check."""

import base64
import json
import re
import urllib.parse
import urllib.request
from abc import ABC, abstractmethod
from collections import Counter
from http.client import HTTPException
from pathlib import Path
from typing import Any, ClassVar

from shared.commands import CheckError, require, run, wait_for

ADDRESS = "10.77.0.1"
USER, PASSWORD = "anna", "a-long-password"
CLIENT_SECONDS = 60
LOGIN = "a login"
IDEMPOTENT_METHODS = ("GET", "HEAD", "OPTIONS", "PUT", "DELETE")


class Application(ABC):
    services: ClassVar[dict[str, dict[str, Any]]]
    """The first one holds the data, and its node is killed. All with a named volume are moved."""
    files: ClassVar[dict[str, str]] = {}
    access_log: ClassVar[tuple[str, str]]
    """The service that logs its clients, and the pattern of an entry. It has a `method` and a `path`, or else is a login."""

    def __init__(self) -> None:
        self.sent: Counter[str] = Counter()

    def request(self, port: int, path: str, body: object = None, *, method: str | None = None, authorization: str = "") -> Any:
        """Sends and returns JSON. A body of bytes is a form."""
        headers = {"Authorization": authorization} if authorization else {}
        if body is not None and not isinstance(body, bytes):
            body, headers["Content-Type"] = json.dumps(body).encode(), "application/json"
        message = urllib.request.Request(f"http://{ADDRESS}:{port}{path}", body, headers, method=method)
        self.sent[f"{message.get_method()} {path.partition('?')[0]}"] += 1
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(message, timeout=CLIENT_SECONDS) as response:
                return json.load(response)
        except (OSError, HTTPException) as error:
            raise CheckError(f"{message.get_method()} {path}: {error}") from error

    def client(self, *words: object, text: str = "", codes: tuple[int, ...] = (0,)) -> str:
        """Runs a program that logs in once."""
        self.sent[LOGIN] += 1
        return run(*words, text=text, codes=codes, timeout=CLIENT_SECONDS)

    def received(self, log: str) -> Counter[str]:
        """The requests in the output of all its instances. A 503 is left out if a client's request may be repeated after it."""
        found: Counter[str] = Counter()
        for match in re.finditer(self.access_log[1], re.sub(r"\x1b\[[\d;]*m", "", log)):
            entry = match.groupdict()
            request = f"{entry['method']} {entry['path']}" if entry else LOGIN
            may_repeat = entry.get("status") == "503" and entry["method"] in IDEMPOTENT_METHODS and request in self.sent
            if not may_repeat:
                found[request] += 1
        return found

    def prepare(self) -> None:
        """Does what its manual says after the first start."""

    @abstractmethod
    def write(self, number: int) -> str:
        """Returns the name of what the application has acknowledged."""

    @abstractmethod
    def stored(self) -> set[str]: ...


class Gitea(Application):
    """Only its SSH port is published. Pushes go there and through nginx by turns."""

    settings = """\
[server]
START_SSH_SERVER = true
SSH_LISTEN_PORT = 2222
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false
"""
    serve = 'mkdir -p custom/conf; [ -f custom/conf/app.ini ] || echo "$$SETTINGS" >custom/conf/app.ini; exec gitea web'
    services: ClassVar = {
        "gitea": {
            "image": "gitea:debian",
            "working_dir": "/data",
            "command": ["sh", "-c", serve],
            "environment": {"SETTINGS": settings},
            "ports": ["222:2222"],
            "volumes": ["data:/data"],
        },
        "nginx": {"image": "nginx:debian", "ports": ["8081:80"], "volumes": ["./nginx.conf:/etc/nginx/nginx.conf:ro"], "depends_on": ["gitea"]},
    }
    files: ClassVar = {"nginx.conf": "daemon off; user root root; events {} http { server { location / { proxy_pass http://gitea:3000; } } }"}
    # Its hooks and its SSH server call /api/internal.
    access_log = ("gitea", r"router: completed (?P<method>\w+) (?!/api/internal/)(?P<path>[^ ?]+)\S* for \S+, (?P<status>\d+)")
    remotes = (f"http://{USER}:{PASSWORD}@{ADDRESS}:8081/anna/notes.git", f"ssh://git@{ADDRESS}:222/anna/notes.git")

    def git(self, *words: str) -> str:
        ssh = f"ssh -F /dev/null -i {Path('key').resolve()} -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
        settings = ["user.name=anna", "user.email=anna@example.com", "http.proxy=", f"core.sshCommand={ssh}"]
        options = [word for setting in settings for word in ("-c", setting)]
        trace = Path("trace").resolve()
        trace.write_text("")
        try:
            return run("env", f"GIT_TRACE_CURL={trace}", "GIT_TRACE_CURL_NO_DATA=1", "git", "-C", "notes", *options, *words, timeout=CLIENT_SECONDS)
        finally:
            self.sent.update(re.findall(r"Send header: ([A-Z]+ /[^ ?]*)\S* HTTP/", trace.read_text()))

    def prepare(self) -> None:
        wait_for(self.request, 8081, "/api/healthz")
        account = [f"--username={USER}", f"--password={PASSWORD}", "--email=anna@example.com", "--must-change-password=false"]
        run("flocker", "exec", "-T", "gitea", "gitea", "admin", "user", "create", *account)
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "key")
        login = f"Basic {base64.b64encode(f'{USER}:{PASSWORD}'.encode()).decode()}"
        self.request(8081, "/api/v1/user/keys", {"title": "key", "key": Path("key.pub").read_text().strip()}, authorization=login)
        self.request(8081, "/api/v1/user/repos", {"name": "notes"}, authorization=login)
        run("git", "init", "--initial-branch=main", "notes")

    def write(self, number: int) -> str:
        self.git("commit", "--allow-empty", f"--message={number}")
        self.git("push", self.remotes[number % 2], f"main:refs/heads/{number}")
        return str(number)

    def stored(self) -> set[str]:
        return {line.rpartition("/")[2] for line in self.git("ls-remote", "--heads", self.remotes[0]).splitlines()}


class RabbitMq(Application):
    services: ClassVar = {
        "rabbitmq": {
            "image": "rabbitmq:debian",
            "hostname": "rabbit",
            "environment": {"RABBITMQ_DEFAULT_USER": USER, "RABBITMQ_DEFAULT_PASS": PASSWORD},
            "ports": ["5672:5672"],
            "volumes": ["data:/var/lib/rabbitmq"],
        }
    }
    access_log = ("rabbitmq", "authenticated and granted access")
    url = f"--url=amqp://{USER}:{PASSWORD}@{ADDRESS}"

    def prepare(self) -> None:
        wait_for(self.client, "amqp-declare-queue", self.url, "--durable", "--queue=jobs")

    def write(self, number: int) -> str:
        self.client("amqp-publish", self.url, "--persistent", "--routing-key=jobs", f"--body={number}")
        return str(number)

    def stored(self) -> set[str]:
        """Reading takes the messages out, so they are published again. An empty queue gives exit code 2."""
        found = set(iter(lambda: self.client("amqp-get", self.url, "--queue=jobs", codes=(0, 2)), ""))
        self.client("amqp-publish", self.url, "--persistent", "--routing-key=jobs", "--line-buffered", text="".join(f"{it}\n" for it in found))
        return found


class Prometheus(Application):
    """It scrapes itself. A sample is acknowledged when a query has returned it."""

    services: ClassVar = {
        "prometheus": {
            "image": "prometheus:debian",
            "ports": ["9090:9090"],
            "volumes": ["data:/prometheus", "./prometheus.yml:/etc/prometheus/prometheus.yml:ro"],
        }
    }
    files: ClassVar = {
        "prometheus.yml": "global: {query_log_file: /prometheus/queries.log}\n"
        "scrape_configs: [{job_name: own, scrape_interval: 1s, static_configs: [{targets: ['localhost:9090']}]}]"
    }
    access_log = ("prometheus", r'"method":"(?P<method>\w+)","path":"(?P<path>[^"]+)"')
    called_paths: ClassVar = {"/api/v1/query", "/metrics"}

    def received(self, log: str) -> Counter[str]:
        """It logs only queries, and to a file. Its last instance has counted all other requests."""
        inside = ("flocker", "exec", "-T", "prometheus")
        metrics = run(*inside, "wget", "-qO-", "http://127.0.0.1:9090/metrics")
        handlers = re.findall(r'^prometheus_http_requests_total\{.*handler="(.*)"\} [1-9]', metrics, re.MULTILINE)
        require("/api/v1/query" in handlers, f"it has counted no query: {handlers}")
        others = Counter(handler for handler in handlers if handler not in self.called_paths)
        return super().received(run(*inside, "cat", "/prometheus/queries.log")) + others

    def query(self, form: str) -> Any:
        return self.request(9090, f"/api/v1/query?{form}")

    def samples(self) -> list[str]:
        series = self.query(urllib.parse.urlencode({"query": "up[1h]"}))["data"]["result"]
        require(series, "it has no samples")
        return [str(at) for at, _ in series[0]["values"]]

    def write(self, number: int) -> str:
        return self.samples()[-1]

    def stored(self) -> set[str]:
        return set(self.samples())


class PrometheusByPost(Prometheus):
    """Its client asks as Grafana does. No POST is sent again after a 503, so it has the health check of docs/MOVES.md."""

    check: ClassVar = {"test": ["CMD", "wget", "-q", "--spider", "http://127.0.0.1:9090/-/ready"]}
    services: ClassVar = {"prometheus": Prometheus.services["prometheus"] | {"healthcheck": check}}
    called_paths: ClassVar = Prometheus.called_paths | {"/-/ready"}

    def query(self, form: str) -> Any:
        return self.request(9090, "/api/v1/query", form.encode())


class Mosquitto(Application):
    services: ClassVar = {
        "mosquitto": {"image": "mosquitto:debian", "ports": ["1883:1883"], "volumes": ["./config:/mosquitto/config", "data:/mosquitto/data"]}
    }
    files: ClassVar = {
        "config/mosquitto.conf": "listener 1883\nallow_anonymous true\npersistence true\npersistence_location /mosquitto/data/\nautosave_interval 2\n"
    }
    access_log = ("mosquitto", "New client connected from")

    def write(self, number: int) -> str:
        self.client("mosquitto_pub", "-h", ADDRESS, "--qos", 1, "--retain", "--topic", number, "--message", number)
        return str(number)

    def stored(self) -> set[str]:
        # It ends by its timeout, with exit code 27.
        return set(self.client("mosquitto_sub", "-h", ADDRESS, "--topic", "#", "-W", 3, codes=(27,)).split())


class Synapse(Application):
    services: ClassVar = {
        "db": {"image": "postgres:debian", "volumes": ["db:/var/lib/postgresql/data"]},
        "synapse": {
            "image": "synapse:debian",
            "ports": ["8008:8008"],
            "volumes": ["data:/data", "./homeserver.yaml:/data/homeserver.yaml:ro"],
            "depends_on": ["db"],
        },
    }
    files: ClassVar = {
        "homeserver.yaml": f"""\
server_name: example.com
report_stats: false
signing_key: ed25519 a_test {"A" * 43}
macaroon_secret_key: {PASSWORD}
media_store_path: /data/media
trusted_key_servers: []
enable_registration: true
enable_registration_without_verification: true
rc_message: {{per_second: 1000, burst_count: 1000}}
listeners: [{{port: 8008, type: http, bind_addresses: [0.0.0.0], resources: [{{names: [client]}}]}}]
database: {{name: psycopg2, allow_unsafe_locale: true, args: {{host: db, user: postgres, dbname: postgres}}}}
"""
    }
    access_log = ("synapse", r'Processed request: .* (?P<status>\d+)!? "(?P<method>\w+) (?P<path>[^ ?]+)')
    api = "/_matrix/client/v3"
    token = room = ""

    def prepare(self) -> None:
        wait_for(self.request, 8008, "/_matrix/client/versions")
        account = {"username": USER, "password": PASSWORD, "auth": {"type": "m.login.dummy"}}
        self.token = f"Bearer {self.request(8008, f'{self.api}/register', account)['access_token']}"
        room = self.request(8008, f"{self.api}/createRoom", {}, authorization=self.token)["room_id"]
        self.room = f"{self.api}/rooms/{urllib.parse.quote(room)}"

    def write(self, number: int) -> str:
        message = {"msgtype": "m.text", "body": str(number)}
        self.request(8008, f"{self.room}/send/m.room.message/{number}", message, method="PUT", authorization=self.token)
        return str(number)

    def stored(self) -> set[str]:
        found: set[str] = set()
        start = ""
        while True:
            page = self.request(8008, f"{self.room}/messages?dir=b&limit=500{start}", authorization=self.token)
            found |= {event["content"].get("body", "") for event in page["chunk"]}
            if "end" not in page:
                return found
            start = f"&from={page['end']}"


class OpenLdap(Application):
    services: ClassVar = {
        "openldap": {
            "image": "openldap:debian",
            "command": ["slapd", "-f", "/etc/ldap/slapd.conf", "-d", "stats"],
            "ports": ["389:389"],
            "volumes": ["data:/var/lib/ldap", "./slapd.conf:/etc/ldap/slapd.conf:ro"],
        }
    }
    files: ClassVar = {
        "slapd.conf": "include /etc/ldap/schema/core.schema\nmodulepath /usr/lib/ldap\nmoduleload back_mdb\ndatabase mdb\n"
        f"suffix o=example\nrootdn cn={USER},o=example\nrootpw {PASSWORD}\ndirectory /var/lib/ldap\n"
    }
    access_log = ("openldap", r'BIND dn="[^"]*" method=')
    login = ("-x", "-H", f"ldap://{ADDRESS}", "-D", f"cn={USER},o=example", "-w", PASSWORD)

    def prepare(self) -> None:
        self.client("ldapadd", *self.login, text="dn: o=example\nobjectClass: organization\n")

    def write(self, number: int) -> str:
        self.client("ldapadd", *self.login, text=f"dn: ou={number},o=example\nobjectClass: organizationalUnit\n")
        return str(number)

    def stored(self) -> set[str]:
        return {line.removeprefix("ou: ") for line in self.client("ldapsearch", *self.login, "-LLL", "-b", "o=example", "ou").splitlines()}


class Meilisearch(Application):
    """It acknowledges a document when it has queued it."""

    # `init` stands for the one in its official image.
    services: ClassVar = {"meilisearch": {"image": "meilisearch:debian", "init": True, "ports": ["7700:7700"], "volumes": ["data:/meili_data"]}}
    access_log = ("meilisearch", r'"(?P<method>\w+) (?P<path>[^ ?]+)\S* HTTP/1\.\d" (?P<status>\d+)')

    def write(self, number: int) -> str:
        self.request(7700, "/indexes/notes/documents", [{"id": number}])
        return str(number)

    def stored(self) -> set[str]:
        wait_for(lambda: require(not self.request(7700, "/tasks?statuses=enqueued,processing")["results"], "it is still indexing"))
        return {str(document["id"]) for document in self.request(7700, "/indexes/notes/documents?limit=100000")["results"]}


APPLICATIONS: dict[str, type[Application]] = {kind.__name__.lower(): kind for kind in Application.__subclasses__()} | {"prometheus-post": PrometheusByPost}
