"""The machines of empty-hosts.sh: their installation, their faults, and what their agents use."""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from shared.commands import CheckError, require, run, spawn, wait_for
from shared.soak.plan import HOSTS
from shared.soak.verdicts import has_recovered

# The address at which the machines reach this script.
HERE = "10.77.0.254"
CURL = ("curl", "-qsS", "--noproxy", "*", "--connect-timeout", 30, "--max-time", 120)


def address(host: int) -> str:
    return f"10.77.0.{host}"


def disk(host: int) -> Path:
    return Path(os.environ["FLOCKER_HOSTS"], f"host-{host}")


def on(host: int, script: str, *arguments: object) -> str:
    return run(disk(host) / "enter", "env", "-i", "HOME=/root", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "sh", "-ec", script, "sh", *arguments)


def flocker(*words: object) -> str:
    return run(os.environ["FLOCKER_BIN"], "--timeout=10m", *words, timeout=1800)


def install() -> None:
    os.environ["DOCKER_HOST"] = f"unix://{disk(1)}/docker.sock"
    for host in HOSTS:
        # The machines have an empty /root, where restic may be.
        on(host, 'install "$1" /usr/local/bin', shutil.copy(str(shutil.which("restic")), disk(host)))
        options = ("--state-dir", disk(host) / "state", "--pool-size", "4G")
        flocker("node", "add", f"root@{address(host)}", "--name", f"host-{host}", "--", *options)


def move(project: str, service: str, host: int) -> None:
    """To the next host, if the service is on this one."""
    try:
        flocker("-p", project, "move", service, f"--to=host-{host}")
    except CheckError as error:
        if "is already on" not in str(error):
            raise
        flocker("-p", project, "move", service, f"--to=host-{host % len(HOSTS) + 1}")


def require_health() -> None:
    for host in HOSTS:
        command = (os.environ["FLOCKER_BIN"], f"--host=ssh://root@{address(host)}", "status")
        try:
            run(*command, "--check")
        except CheckError:
            status = json.loads(run(*command, "--json", codes=(0, 3)))
            if not has_recovered({problem["kind"] for problem in status.get("problems", [])}):
                raise


def start_authority() -> tuple[str, ...]:
    """Starts an ACME server, writes its root to root.pem, and returns the options of `https enable`."""
    extensions = ("-addext", f"subjectAltName=IP:{HERE}", "-addext", "basicConstraints=critical,CA:FALSE")
    files = ("-keyout", "acme.key", "-out", "acme.pem")
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=acme", *files, *extensions)
    ports = {"listenAddress": f"{HERE}:14000", "managementListenAddress": f"{HERE}:15000", "httpPort": 80, "tlsPort": 443}
    Path("pebble.json").write_text(json.dumps({"pebble": {"certificate": "acme.pem", "privateKey": "acme.key", **ports}}))
    only_dns = ("-dns01=127.0.0.1:8053", "-http01=", "-https01=", "-tlsalpn01=")
    spawn("pebble-challtestsrv", f"-defaultIPv4={address(3)}", "-defaultIPv6=", *only_dns)
    pebble = ("pebble", "-dnsserver", "127.0.0.1:8053", "-config", "pebble.json")
    spawn("env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", *pebble, log=Path("pebble.log"))
    wait_for(run, *CURL, "--fail", "--cacert", "acme.pem", "--output", "root.pem", f"https://{HERE}:15000/roots/0")
    return ("--agree-tos", f"--directory=https://{HERE}:14000/dir", "--roots=acme.pem")


@contextmanager
def fault(kind: str, host: int) -> Iterator[None]:
    """Clients still reach a partitioned host. `kill` ends its containers too, but Docker and the page cache survive."""
    agent = int(on(host, "cat /run/agent.pid"))
    peers = ",".join(address(peer) for peer in HOSTS if peer != host)
    rules = [f"PREROUTING -s {peers}", f"OUTPUT -d {peers}"]
    cut, connect = ("; ".join(f"iptables -w -t raw {action} {rule} -j DROP" for rule in rules) for action in ("-I", "-D"))
    crash = f"kill -KILL {agent}"
    start = "until [ -e /run/exited ]; do sleep 0.1; done; systemctl restart flocker"
    # Not `docker kill`, which the agent may take for an operator's stop. A container may end by itself meanwhile.
    containers = "docker ps -q | xargs -r docker inspect -f '{{.State.Pid}}' | grep '^[1-9]' | xargs -r kill -KILL || true"
    begin, end = {
        "partition": (cut, connect),
        "freeze": (f"kill -STOP {agent}", f"kill -CONT {agent}"),
        "crash": (crash, start),
        "kill": (f"{cut}; {crash}; {containers}", f"{connect}; {start}"),
    }[kind]
    on(host, begin)
    try:
        yield
    finally:
        on(host, end)


def usage() -> dict[str, dict[str, int]]:
    """Open files, mounts and images follow the services from host to host, so only their sums are steady."""

    def each(script: str) -> dict[str, int]:
        found = {f"host-{host}": int(on(host, f'cd "/proc/$(cat /run/agent.pid)"; {script}')) for host in HOSTS}
        require(all(found.values()), f"`{script}` measures nothing: {found}")
        return found

    # A restarted agent fills its caches again, so each process has a series of its own.
    processes = each("cat /run/agent.pid")
    memory = each("awk '/^(RssAnon|VmSwap):/ { sum += $2 } END { print int(sum / 1024) }' status")
    return {
        "memory in MiB": {f"process {processes[host]} on {host}": size for host, size in memory.items()},
        "open files": {"all hosts": sum(each("ls fd | wc -l").values())},
        "mounts": {"all hosts": sum(each("wc -l <mountinfo").values())},
        "images": {"all hosts": sum(each("docker images --all --quiet | sort -u | wc -l").values())},
    }


def save_logs(phase: str) -> None:
    for host in HOSTS:
        if (disk(host) / "agent.log").exists():
            shutil.copy(disk(host) / "agent.log", f"{phase}-host-{host}.log")
