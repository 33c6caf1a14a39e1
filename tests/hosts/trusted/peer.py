"""An echo server, and its clients."""

import socket
import sys
import threading
import time

MESSAGE = b"readable-by-anyone" * 400


def echo(client: socket.socket) -> None:
    with client:
        while data := client.recv(65536):
            client.sendall(data)


def echo_datagrams() -> None:
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("", 7000))
    while True:
        server.sendto(*server.recvfrom(65536))


def serve() -> None:
    threading.Thread(target=echo_datagrams, daemon=True).start()
    server = socket.create_server(("", 7000))
    while True:
        threading.Thread(target=echo, args=[server.accept()[0]], daemon=True).start()


def talk(address: tuple[str, int], seconds: float) -> None:
    """Keeps one connection busy, and prints the longest wait for an echo."""
    client = socket.create_connection(address, timeout=10)
    replies = client.makefile("rb")
    longest, end = 0.0, time.monotonic() + seconds
    while (began := time.monotonic()) < end:
        client.sendall(MESSAGE)
        assert replies.read(len(MESSAGE)) == MESSAGE
        longest = max(longest, time.monotonic() - began)
        time.sleep(0.001)
    print(f"{longest:.2f}")


def datagrams(address: tuple[str, int]) -> None:
    client = socket.socket(type=socket.SOCK_DGRAM)
    client.settimeout(3)
    for size in (1, 1422, 1423, 1472, 1473, 7000):
        client.sendto(MESSAGE[:size], address)
        assert len(client.recv(65536)) == size


def main(command: str, host: str = "", port: str = "0", seconds: str = "0") -> None:
    address = (host, int(port))
    if command == "serve":
        serve()
    elif command == "address":
        print(socket.gethostbyname(socket.gethostname()))
    elif command == "connect":
        socket.create_connection(address, timeout=3)
    elif command == "datagrams":
        datagrams(address)
    else:
        talk(address, float(seconds))


main(*sys.argv[1:])
