"""Runs builds whose Dockerfiles are expensive to read."""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

from tests.support.engine import Engine
from tests.support.images import layer_of
from tests.support.processes import descendants

ENDLESS = "ARG a=a\n" + "ARG a=$a$a\n" * 19 + "ARG b=${a//?/}\n" * 1000 + "FROM scratch\n"


@contextlib.contextmanager
def building(engine: Engine, dockerfile: str) -> Iterator[None]:
    """Start a build, and disconnect at the end of the block."""
    context = layer_of({"Dockerfile": dockerfile.encode()})
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(engine.socket))
        client.sendall(
            b"POST /build HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(context) + context
        )
        yield


def frontend_workers(engine: Engine) -> list[int]:
    pids = []
    for pid in descendants(engine.process.pid):
        with contextlib.suppress(OSError):
            status = Path(f"/proc/{pid}/status").read_text()
            if all(line in status for line in ("Name:\tishmael-worker", "Uid:\t65534", "Seccomp:\t2")):
                pids.append(pid)
    return pids
