"""Makes hostile images, and repeats attempts to win a race."""

import contextlib
import io
import json
import tarfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from tests.support.engine import Engine
from tests.support.images import busybox_layer, image_of


def attempt(engine: Engine, *command: str, **body: object) -> str | None:
    """Return a container's output, or None if it was not started. Without the CLI, because races need many attempts."""
    status, answer = engine.request("POST", "/containers/create", {"Image": "busybox", "Cmd": command, **body})
    assert status == 201, answer
    container = json.loads(answer)["Id"]
    try:
        if engine.request("POST", f"/containers/{container}/start")[0] != 204:
            return None
        assert engine.request("POST", f"/containers/{container}/wait")[0] == 200
        return printed(engine.request("GET", f"/containers/{container}/logs?stdout=1")[1])
    finally:
        engine.request("DELETE", f"/containers/{container}?force=1")


def printed(stream: bytes) -> str:
    received = b""
    while stream:
        size = int.from_bytes(stream[4:8], "big")
        received, stream = received + stream[8 : 8 + size], stream[8 + size :]
    return received.decode()


def load(engine: Engine, reference: str, layer: bytes, **config: object) -> None:
    """Load an image with busybox and one more layer."""
    archive = engine.root / "evil.tar"
    archive.write_bytes(image_of(busybox_layer(), layer, **config).docker_archive(reference))
    engine.cli("load", "-q", "-i", str(archive))


def layer(*entries: tarfile.TarInfo) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for entry in entries:
            tar.addfile(entry, io.BytesIO(b"x" * entry.size))
    return out.getvalue()


def entry(name: str, kind: bytes = tarfile.REGTYPE, link: str = "", **fields: int) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.type, member.linkname, member.mode = kind, link, 0o755
    for field, value in fields.items():
        setattr(member, field, value)
    return member


@contextlib.contextmanager
def repeating(attack: Callable[[], object]) -> Iterator[None]:
    done = Event()

    def repeat() -> None:
        while not done.is_set():
            attack()

    with ThreadPoolExecutor(1) as other:
        attacker = other.submit(repeat)
        try:
            yield
        finally:
            done.set()
        attacker.result()
