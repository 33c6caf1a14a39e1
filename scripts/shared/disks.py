"""Fills the disk or the pool of a simulated host."""

import contextlib
import errno
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from shared.commands import require, run
from shared.hosts import Host

MIB = 1 << 20


def fill(file: Path) -> None:
    for size in (64 * MIB, MIB, 4096):
        try:
            with file.open("ab") as filler:
                while True:
                    os.posix_fallocate(filler.fileno(), file.stat().st_size, size)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise


@contextlib.contextmanager
def shrunk(host: Host) -> Iterator[None]:
    """Leaves the disk so little room that the pool cannot grow."""
    require(run("stat", "-f", "-c%T", host.directory) == "tmpfs", "the hosts' disks are not in memory")
    usage = shutil.disk_usage(host.directory)
    run("mount", "-o", f"remount,size={usage.used + 100 * MIB}", host.directory)
    yield
    run("mount", "-o", f"remount,size={usage.total}", host.directory)
