"""Deploys to the cluster at FLOCKER_SOCKET, and waits for its replication."""

import http.client
import json
import os
import socket
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from shared.commands import CheckError, require, run, spawn, wait_for


def flocker(*words: object, text: str = "") -> str:
    return run(os.environ["FLOCKER_BIN"], *words, text=text)


def start_agent(directory: Path, api: Path, *options: str, launcher: Sequence[object] = ()) -> subprocess.Popen[bytes]:
    log = directory / "agent.log"
    identity = [f"--name={directory.name}", f"--state-dir={directory}/state", f"--socket={api}"]
    agent = spawn(*launcher, os.environ["FLOCKER_BIN"], "up", *identity, "--docker-plugin=none", *options, log=log)
    wait_for(lambda: agent.poll() is not None or flocker(f"--socket={api}", "status"))
    require(agent.poll() is None, f"the agent exited:\n{log.read_text()}")
    return agent


def on_node(name: str) -> dict[str, object]:
    """The keys that confine a Compose service to a node."""
    return {"deploy": {"placement": {"constraints": [f"node.hostname == {name}"]}}}


def preferring(name: str) -> dict[str, object]:
    """The keys that put a service on a node. A constraint would also keep its replicas off the other nodes."""
    return {"deploy": {"placement": {"x-flocker": {"prefer": [f"node.hostname == {name}"]}}}}


def deploy(project: str, services: Mapping[str, Mapping[str, object]], volumes: Mapping[str, object]) -> None:
    labelled = {name: {**keys, "labels": {"measured": f"{project}.{name}"}} for name, keys in services.items()}
    flocker("deploy", "-p", project, "--wait", "-", text=json.dumps({"services": labelled, "volumes": volumes}))


def container_of(project: str, service: str) -> str:
    found = run("docker", "ps", "--quiet", f"--filter=label=measured={project}.{service}").split()
    require(len(found) == 1, f"{service} of {project} has {len(found)} containers on the first node")
    return found[0]


def status() -> Any:
    """Uses the API, because starting the command during a turn would take CPU time from the load."""
    with closing(http.client.HTTPConnection("flocker")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(60)
        try:
            connection.sock.connect(os.environ["FLOCKER_SOCKET"])
            connection.request("GET", "/v1/status")
            response = connection.getresponse()
        except OSError as error:
            raise CheckError(f"the agent does not answer: {error}") from error
        require(response.status == 200, f"the agent answers with {response.status}")
        return json.load(response)


def require_current_replicas() -> None:
    for volume in status()["volumes"]:
        require(all(replica["acked"] for replica in volume["replicas"]), f"a replica is behind: {volume}")


def replicate(project: str, volume: str) -> None:
    """Replicates what a turn has written, which would otherwise happen in another side's turn."""
    flocker("-p", project, "snapshot", "create", volume, "--timeout=10m")
    wait_for(require_current_replicas, seconds=900)


def is_log_split(project: str, volume: str) -> bool:
    details = json.loads(flocker("-p", project, "volume", "show", volume, "--json"))
    return bool((details.get("log_directory") or {}).get("split"))
