"""Runs a command, and prints whether the messages of peer.py passed between two test hosts in plaintext meanwhile."""

import socket
import subprocess
import sys

ALL_PROTOCOLS = 3
HOSTS = {socket.inet_aton(f"10.77.0.{number}") for number in (1, 2, 3)}

capture = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ALL_PROTOCOLS))
capture.settimeout(0.1)
command = subprocess.Popen(sys.argv[1:], stdout=subprocess.DEVNULL)
between_hosts = []
while command.poll() is None:
    try:
        packet = capture.recv(4096)
    except TimeoutError:
        continue
    if packet[12:16] in HOSTS and packet[16:20] in HOSTS:
        between_hosts.append(packet)
if command.returncode != 0 or not between_hosts:
    print("failed")
else:
    print("yes" if any(b"readable-by-anyone" in packet for packet in between_hosts) else "no")
