"""Each key of a Compose file, and the files that give a private key its mark.

A path is relative to a service, or to the file after a `/`. `[]` makes a list of one item. `%` stands for the key's mark.
"""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from shared.commands import ROOT

IMAGE = "busybox:debian"
# The check's own address, and the port at which it plays the registry, the Git server and the receiver of alerts.
ADDRESS = "10.77.0.254"
PORT = 8096
SERVER = f"{ADDRESS}:{PORT}"
MARK = re.compile(r"zq(\d{3})(old|new|bad)", re.IGNORECASE)
Document = dict[str, Any]


@dataclass(frozen=True)
class Key:
    path: str
    value: object = "%"
    # Other keys that this one needs. `/x-files.NAME` is the content of a file beside the Compose file.
    beside: Mapping[str, object] = field(default_factory=dict)
    # Tells several uses of one key apart.
    use: str = ""

    @property
    def name(self) -> str:
        return f"{self.path} ({self.use})" if self.use else self.path

    @property
    def service(self) -> str:
        """The name of a service that has only this key."""
        return re.sub(r"[^a-z]+", "-", self.name).strip("-")

    def mark(self, age: str) -> str:
        return f"zq{[key.name for key in MARKED].index(self.name):03}{age}"


def complaining(condition: str = "false") -> list[str]:
    """A command that fails unless the condition holds, and then prints its argument, as many real programs do."""
    return ["sh", "-c", f'{condition} || {{ echo "cannot use $0"; echo "cannot use $0" >&2; exit 3; }}', "%"]


SERVE = "mkdir -p /www; echo ok >/www/index.html; trap exit TERM; httpd -h /www; sleep 9999 & wait"
HOOK = complaining('echo "$0" >>/tmp/hooks; test ! -e /tmp/fail')
SLEEP = ["sleep", "9999"]
QUICK_CHECK = {"healthcheck.interval": "1s", "healthcheck.retries": 1}

# One service has all of these, and runs.
RUNNING = [
    Key("entrypoint", ["sh", "-c", SERVE, "%"]),
    Key("command", ["--requirepass", "%"]),
    Key("environment.GREETING"),
    Key("env_file", "variables", {"/x-files.variables": "FROM_FILE=%\n"}),
    Key("labels.note"),
    Key("label_file", "labels", {"/x-files.labels": "from-file=%\n"}),
    Key("annotations.note"),
    Key("healthcheck.test", ["CMD", "sh", "-c", 'echo "$0" >/tmp/checked', "%"]),
    Key("logging.options.tag", beside={"logging.driver": "json-file"}),
    Key("working_dir", "/%", {"expose": [80], "x-flocker.routes[]": "http://shop.test"}),
    Key("domainname"),
    Key("dns_search[]"),
    Key("dns_opt[]"),
    Key("extra_hosts[]", f"%={ADDRESS}"),
    Key("/configs.inline.content", beside={"configs[]": {"source": "inline", "target": "/given/inline"}}),
    Key("/configs.stored.file", "config", {"/x-files.config": "%", "configs[]": {"source": "stored", "target": "/given/stored"}}),
    Key("/configs.env.environment", "CONFIG", {"/x-files.dotenv": "CONFIG=%\n", "configs[]": {"source": "env", "target": "/given/env"}}),
    Key("/secrets.stored.file", "secret", {"/x-files.secret": "%", "secrets[]": "stored"}),
    Key("/secrets.passed.environment", "SECRET", {"/x-files.dotenv": "SECRET=%\n", "secrets[]": "passed"}),
    Key("/volumes.data.x-flocker.before-snapshot", HOOK, {"volumes[]": "data:/data"}),
    Key("/volumes.data.x-flocker.after-snapshot", HOOK),
]

# A service that runs from an image that is built with these.
BUILT = [
    Key("build.dockerfile_inline", f"FROM {IMAGE}\nARG ARGUMENT\nENV BUILT=% ARGUMENT=$$ARGUMENT\n"),
    Key("build.args.ARGUMENT"),
    Key("build.labels.note"),
]

# Each has a service of its own, which fails because of it.
FAILING = [
    Key("entrypoint", ["/absent/%", "%"], use="absent"),
    Key("command", ["%", "--password=%"], use="absent"),
    Key("command", complaining(), use="exits"),
    Key("command", complaining(), {"restart": "no"}, use="job"),
    Key("command", ["/absent/%", "%"], {"image": None, "x-flocker.engine": "process"}, use="process"),
    Key("healthcheck.test", ["CMD", *complaining()], QUICK_CHECK, use="exits"),
    Key("healthcheck.test", ["CMD", "/absent/%"], QUICK_CHECK, use="absent"),
    Key("x-flocker.health", "/absent?key=%", {"command": ["sh", "-c", SERVE], "expose": [80]}),
    Key("working_dir", "/etc/passwd/%", use="file"),
    Key("user"),
    Key("group_add[]"),
    Key("cgroup"),
    Key("cpuset"),
    Key("device_cgroup_rules[]"),
    Key("extra_hosts[]", "db=%", use="address"),
    Key("ipc"),
    Key("runtime"),
    Key("security_opt[]"),
    Key("stop_signal"),
    Key("storage_opt.size"),
    Key("sysctls", {"net.core.somaxconn": "%"}),
    Key("tmpfs[]", "/mnt:%", use="options"),
    Key("logging.driver"),
    Key("logging.options.max-size", beside={"logging.driver": "json-file"}),
    Key("gpus[].driver"),
    Key("deploy.resources.reservations.devices[].capabilities[]"),
    Key("gpus", [{"device_ids": ["%"], "options": {"note": "%"}}], use="device_ids, options"),
    Key("/volumes.nfs.driver_opts", {"type": "nfs", "o": f"addr={ADDRESS},%", "device": ":/%"}, {"volumes[]": "nfs:/nfs"}),
    Key("/volumes.smb.driver_opts", {"type": "cifs", "o": "user=%,password=%", "device": f"//{ADDRESS}/%"}, {"volumes[]": "smb:/smb"}),
]

# One service has these. Only newer releases of Docker refuse to start it.
DOUBTFUL = [Key("dns[]"), Key("pid"), Key("uts"), Key("userns_mode")]

# Two members have these, and find no primary.
MEMBERS = [Key("x-flocker.primary.test", complaining(), {"x-flocker.primary.name": "leader", "x-flocker.member-of": "pair"})]

# Each makes a build or a pull fail.
BUILD = {"image": None, "build.dockerfile_inline": f"FROM {IMAGE}\n"}
UNAVAILABLE = [
    Key("build.args.ARGUMENT", beside=BUILD | {"build.dockerfile_inline": f"FROM {IMAGE}\nARG ARGUMENT\nRUN false\n"}, use="fails"),
    Key("build.context", f"http://user:%@{SERVER}/context.git", {"image": None}, use="login"),
    Key("build.target", beside=BUILD),
    Key("build.extra_hosts[]", "db=%", BUILD),
    Key("environment.GREETING", beside={"image": f"{SERVER}/absent:1"}, use="pull"),
]

# These are only planned: they have no effect, are refused, or have a value of the wrong form.
WITHOUT_EFFECT = """
build.cache_from[] build.cache_to[] build.network build.additional_contexts.it build.entitlements[] build.isolation
build.provenance build.sbom build.secrets[] build.ssh[] cgroup_parent credential_spec.file deploy.labels.note
develop.watch[].exec.command models[] post_start[].command pre_start[].command pre_stop[].command provider.options.key
networks.default.driver_opts.key volumes[].volume.labels.note /models.it.model /networks.it.driver_opts.key
/networks.it.labels.note /volumes.it.labels.note /secrets.it.labels.note /secrets.it.driver_opts.key /configs.it.labels.note
x-note /x-note
"""
PLANNED = [
    *map(Key, WITHOUT_EFFECT.split()),
    Key("command", "run '%", use="open quote"),
    Key("entrypoint", {"run": "%"}, use="mapping"),
    Key("environment", "GREETING=%", use="no list"),
    Key("environment[]", "=%", use="no name"),
    Key("labels", "note=%", use="no list"),
    Key("extra_hosts[]", use="no address"),
    Key("healthcheck.test", ["%"], use="no CMD"),
    Key("x-flocker.health", use="no path"),
    Key("env_file", "variables", {"/x-files.variables": 'A="%\n'}, use="open quote"),
    Key("env_file", "variables", {"/x-files.variables": "not a name %\n"}, use="no name"),
    Key("/x-files.dotenv", "A='%\n", use="open quote"),
    Key("environment.GREETING", "%$${ ${", use="bad variable"),
    Key("/volumes.it.x-flocker.before-snapshot", "run '%", {"volumes[]": "it:/it"}, use="open quote"),
    Key("/volumes.it.driver_opts", {"type": "other", "o": "%", "device": "%"}, {"volumes[]": "it:/it"}, use="other type"),
]

PRIVATE = [*RUNNING, *BUILT, *FAILING, *DOUBTFUL, *MEMBERS, *UNAVAILABLE, *PLANNED]

# Anyone may see these values. The reader of the file still must not quote what a variable put there.
NAMES = """
/name /services.it.extends.service /volumes.it.name /networks.it.name /secrets.it.name /configs.it.name /volumes.it.driver
/networks.it.driver /secrets.it.driver /secrets.it.template_driver /volumes.it.x-flocker.writer image platform build.tags[]
build.platforms[] container_name hostname profiles[] links[] external_links[] volumes_from[] depends_on[] network_mode cap_add[] cap_drop[]
networks.default.aliases[] networks.default.interface_name secrets[].source configs[].source volumes[].source ports[].name
ports[].app_protocol x-flocker.certificate x-flocker.ssh-key x-flocker.member-of x-flocker.primary.name
"""
PATHS = """
/include[] /include[].project_directory /x-flocker.shared-paths[] /volumes.it.x-flocker.log-directory extends.file env_file[].path
build.context build.dockerfile volumes[] volumes[].target volumes[].volume.subpath tmpfs devices[] devices[].permissions
x-flocker.password-files.app blkio_config.device_read_bps[].path
"""
ADDRESSES_AND_RULES = """
ports[] ports[].host_ip ports[].published ports[].protocol expose[] mac_address networks.default.ipv4_address
networks.default.ipv6_address networks.default.link_local_ips[] /networks.it.ipam.config[].subnet x-flocker.schedule x-flocker.routes[]
x-flocker.routes[].url x-flocker.routes[].redirect x-flocker.routes[].basic-auth x-flocker.routes[].allow[]
x-flocker.routes[].trusted-proxies[] x-flocker.routes[].share-with[] x-flocker.routes[].forward-auth.service
x-flocker.routes[].forward-auth.path x-flocker.routes[].forward-auth.headers[] deploy.placement.constraints[]
deploy.placement.preferences[].spread deploy.placement.x-flocker.prefer[] deploy.placement.x-flocker.near[]
deploy.placement.x-flocker.apart[]
"""
NUMBERS_AND_FIXED_WORDS = """
/version /x-flocker.placement attach cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpus init
isolation mem_limit mem_reservation mem_swappiness memswap_limit oom_kill_disable oom_score_adj pids_limit privileged pull_policy
pull_refresh_after read_only restart scale shm_size stdin_open stop_grace_period tty use_api_socket ulimits.nofile.soft
ulimits.nofile.hard blkio_config.weight blkio_config.weight_device[].weight blkio_config.device_read_iops[].rate
blkio_config.device_write_bps[].rate blkio_config.device_write_iops[].rate gpus[].count build.no_cache build.pull build.shm_size
env_file[].required env_file[].format depends_on.app.condition secrets[].uid secrets[].gid secrets[].mode ports[].mode
healthcheck.disable healthcheck.interval healthcheck.timeout healthcheck.retries healthcheck.start_period healthcheck.start_interval
networks.default.priority networks.default.gw_priority volumes[].type volumes[].consistency volumes[].volume.nocopy
volumes[].bind.propagation volumes[].bind.selinux volumes[].bind.create_host_path volumes[].bind.recursive volumes[].tmpfs.size
deploy.mode deploy.replicas deploy.endpoint_mode deploy.rollback_config.order deploy.restart_policy.condition
deploy.restart_policy.max_attempts deploy.restart_policy.delay deploy.restart_policy.window deploy.update_config.monitor
deploy.update_config.failure_action deploy.update_config.order deploy.update_config.parallelism deploy.update_config.max_failure_ratio
deploy.resources.limits.memory deploy.resources.limits.pids deploy.resources.reservations.generic_resources[]
deploy.placement.max_replicas_per_node deploy.placement.x-flocker.rebalance /networks.it.external /networks.it.internal
/networks.it.attachable /networks.it.enable_ipv4 /networks.it.enable_ipv6 x-flocker.engine x-flocker.instances x-flocker.proxy-protocol
x-flocker.fixed-primary x-flocker.direct x-flocker.docker-socket x-flocker.carry-sessions x-flocker.drain-timeout
x-flocker.restart-on-data-loss x-flocker.primary.follow x-flocker.routes[].strip-prefix x-flocker.routes[].redirect-status
x-flocker.routes[].keep-path
"""
VOLUME_POLICY = """
replicas remote-replicas snapshot-every storage lag-limit failover keep-all keep-hourly keep-daily size hook-timeout hook-failure
"""
HARMLESS = [
    *map(Key, (NAMES + PATHS + ADDRESSES_AND_RULES + NUMBERS_AND_FIXED_WORDS).split()),
    *(Key(f"/volumes.it.x-flocker.{name}", beside={"volumes[]": "it:/it"}) for name in VOLUME_POLICY.split()),
]

MARKED = [*PRIVATE, *HARMLESS]

# The first column of COMPOSE-KEYS.md also has these values.
NOT_KEYS = {"bridge", "host", "none", "overlay", "replicated", "global", "replicated-job"}


def nest(path: str, value: object, service: str) -> Document:
    for part in reversed((path[1:] if path.startswith("/") else f"services.{service}.{path}").split(".")):
        value = {part.removesuffix("[]"): [value] if part.endswith("[]") else value}
    assert isinstance(value, dict)
    return value


def merge(document: Document, more: Document) -> Document:
    """Joins mappings and lists. `None` removes a key."""
    merged = dict(document)
    for name, value in more.items():
        present = merged.pop(name, None)
        if isinstance(value, dict):
            merged[name] = merge(present if isinstance(present, dict) else {}, value)
        elif isinstance(value, list) and isinstance(present, list) or name == "dotenv" and present:
            merged[name] = present + value
        elif value is not None:
            merged[name] = value
    return merged


def service(name: str, keys: Iterable[Key], age: str, *, by_variable: bool = False, **settings: object) -> Document:
    """A document with one service that has these keys. With `by_variable`, the file takes the marks from `.env`."""
    document: Document = {"services": {name: {"image": IMAGE, "stop_grace_period": "100ms", **settings}}}
    for key in keys:
        mark = key.mark(age)
        for path, value in {**key.beside, key.path: key.value}.items():
            is_variable = by_variable and not path.startswith("/x-files")
            text = json.dumps(value).replace("%", f"${{{variable(key)}}}" if is_variable else mark)
            document = merge(document, nest(path, json.loads(text), name))
        if by_variable:
            document = merge(document, nest("/x-files.dotenv", f"{variable(key)}={mark}\n", name))
    document["services"][name].setdefault("command", SLEEP)
    return document


def variable(key: Key) -> str:
    return f"VALUE_{MARKED.index(key)}"


def write(directory: Path, *documents: Document) -> Path:
    whole: Document = {}
    for document in documents:
        whole = merge(whole, document)
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in whole.pop("x-files", {}).items():
        (directory / (".env" if name == "dotenv" else name)).write_text(content)
    (directory / "compose.yaml").write_text(json.dumps(whole, indent=1))
    return directory


def known_to_the_product() -> set[str]:
    """The names of the keys that the reference lists, and of those that the reader's source asks for."""
    names: set[str] = set()
    for page in ("COMPOSE-KEYS.md", "X-FLOCKER.md"):
        for cell in re.findall(r"^\|([^|]*)\|", (ROOT / "docs/reference" / page).read_text(), re.MULTILINE):
            names.update(name for path in re.findall(r"`([\w.-]+)`", cell) for name in path.split("."))
    methods = "take|value|either|choice|section|located|text|required|texts|flag|items|named|ignore|refuse"
    asking = rf"\.(?:{methods})\(\s*(&\[[^]]*\]|\"[^\"]*\")"
    for file in (ROOT / "crates/manifest/src/loader").rglob("*.rs"):
        if "tests" not in file.relative_to(ROOT).as_posix() and file.name != "version1.rs":
            source = file.read_text().partition("#[cfg(test)]\nmod tests {")[0]
            names.update(re.findall(r'"([\w-]+)"', " ".join(re.findall(asking, source))))
            # The tables of keys that go straight to Docker.
            names.update(re.findall(r'^ +\("([a-z_]+)", "[A-Z]\w+",', source, re.MULTILINE))
    return names - NOT_KEYS


def uncovered() -> list[str]:
    covered = {name for key in MARKED for name in re.findall(r"[\w-]+", key.path)}
    covered.update(name for key in PRIVATE for name in re.findall(r'"([\w-]+)":', json.dumps(key.value)))
    return [f"the key {name}" for name in sorted(known_to_the_product() - covered)]
