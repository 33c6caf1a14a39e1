"""Runs commands and requests as each kind of reader, and searches what they get for marks."""

import base64
import http.client
import json
import os
import re
import shlex
import socket
import ssl
import subprocess
import threading
from collections import defaultdict
from collections.abc import Collection
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from shared.commands import PATIENCE_SECONDS
from shared.marks.keys import MARK, MARKED, Key

NODE = "10.77.0.1"
API_PORT = 4525


@dataclass(frozen=True)
class Answer:
    # An exit code or an HTTP status.
    code: int
    text: str


def request(connection: http.client.HTTPConnection, call: str, token: str = "", body: object = None) -> Answer:
    """`call` is a method and a path."""
    method, path = call.split()
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
    with closing(connection):
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        return Answer(response.status, response.read().decode(errors="replace"))


@dataclass(frozen=True)
class Reader:
    name: str
    # Root has none, and uses the socket.
    token: str = ""
    # Whether it may ask for the values of the marked projects.
    is_owner: bool = False

    def environment(self) -> dict[str, str]:
        variables = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        if self.token:
            del variables["FLOCKER_SOCKET"]
            variables |= {"FLOCKER_HOST": f"https://{NODE}:{API_PORT}", "FLOCKER_API_TOKEN": self.token}
        return variables

    def run(self, line: str, directory: Path) -> Answer:
        # The default timeouts are too short for a busy machine.
        command = [os.environ["FLOCKER_BIN"], *["--timeout=2m"] * ("--timeout" not in line), *shlex.split(line)]
        variables = self.environment()
        done = subprocess.run(command, cwd=directory, env=variables, input=b"", capture_output=True, timeout=PATIENCE_SECONDS, check=False)
        return Answer(done.returncode, (done.stdout + done.stderr).decode(errors="replace"))

    def call(self, call: str, body: object = None) -> Answer:
        connection: http.client.HTTPConnection
        if self.token:
            # The node's certificate comes from the cluster's own authority.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            connection = http.client.HTTPSConnection(NODE, API_PORT, timeout=PATIENCE_SECONDS, context=context)
        else:
            connection = http.client.HTTPConnection("flocker")
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(PATIENCE_SECONDS)
            connection.sock.connect(os.environ["FLOCKER_SOCKET"])
        return request(connection, call, self.token, body)


def with_decoded(text: str) -> str:
    """Appends what the text holds in Base64 or as a JSON array of bytes."""
    decoded = [base64.b64decode(run + "==") for run in re.findall(r"(?:[A-Za-z0-9+/]{4}){3,}(?:[A-Za-z0-9+/]{2,3})?", text)]
    decoded += [bytes(number % 256 for number in map(int, run.split(","))) for run in re.findall(r"\d{1,3}(?:,\s*\d{1,3}){7,}", text)]
    return "\n".join([text, *(part.decode(errors="replace") for part in decoded)])


class Findings:
    """Collects the leaks, and the expectations that did not hold, so that one run reports them all."""

    def __init__(self, transcript: Path | None) -> None:
        # The keys and an example, by output and reader.
        self.leaks: dict[str, dict[str, str]] = defaultdict(dict)
        self.faults: list[str] = []
        self.searched = 0
        self.transcript = transcript
        self.lock = threading.Lock()

    def search(self, output: str, text: str, allowed: Collection[Key] = ()) -> None:
        with self.lock:
            self.searched += 1
            if self.transcript:
                with self.transcript.open("a") as file:
                    file.write(f"===== {output}\n{text}\n")
            text = with_decoded(text)
            for found in MARK.finditer(text):
                key = MARKED[int(found[1])]
                if key not in allowed:
                    self.leaks[output].setdefault(key.name, " ".join(text[max(0, found.start() - 110) : found.end() + 30].split()))

    def expect(self, condition: object, fault: str) -> None:
        if not condition:
            self.faults.append(fault)

    def expect_marks(self, output: str, text: str, keys: Collection[Key], age: str) -> None:
        missing = [key.name for key in keys if key.mark(age) not in text]
        self.expect(not missing, f"{output} lacks the {age} marks of {', '.join(missing)}: {text[:200]}")

    def report(self) -> str:
        lines = []
        for output, keys in sorted(self.leaks.items()):
            lines += [f"LEAK in {output}: {', '.join(keys)}", f"     such as: {next(iter(keys.values()))}"]
        return "\n".join(lines + [f"NOT AS INTENDED: {fault}" for fault in self.faults])
