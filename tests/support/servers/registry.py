"""A real registry (Debian's docker-registry) on loopback, with or without a password, and a pusher for test images."""

import base64
import ctypes
import functools
import http.client
import json
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.images import TestImage, digest

TOOLS = Path(__file__).parents[3] / ".tools" / "usr" / "bin"
FETCHED_CLI = TOOLS.parents[1] / "cli" / "usr" / "bin" / "docker"
"""Exists only if the CLI on PATH is missing or not of the version that the tests are written for."""
USES_CLIENTS_ON_PATH = bool(os.environ.get("ISHMAEL_CLIENTS_ON_PATH"))
"""Set by `make trial NAME=versions PART=newest-clients`."""


def find_plugins() -> dict[str, Path]:
    """Return the CLI's plugins to install, by file name. If one is missing, the CLI looks in its own folders."""
    if USES_CLIENTS_ON_PATH:
        return {name: Path(path) for name in ("docker-buildx", "docker-compose") if (path := shutil.which(name))}
    return {path.name: path for path in (TOOLS.parent / "libexec/docker/cli-plugins").glob("docker-*")}


def find_tool(name: str) -> str | None:
    """Return the path of a program that tests use, or None.

    What scripts/fetch-tools.sh has fetched comes before PATH: tests compare the engine with these versions, whichever
    Docker the machine has installed.
    """
    if name == "docker":  # the one in TOOLS is old_cli()
        return str(FETCHED_CLI) if FETCHED_CLI.exists() and not USES_CLIENTS_ON_PATH else shutil.which(name)
    return shutil.which(name, path=TOOLS) or shutil.which(name)


def tool(name: str) -> str:
    """Like `find_tool`, but skips the test if the program is missing."""
    path = find_tool(name)
    if path is None:
        pytest.skip(f"no {name}: run scripts/fetch-tools.sh")
    return path


@functools.cache
def cli_version() -> int:
    """Return the major version of the docker CLI that tests use; 0 without one."""
    cli = find_tool("docker")
    return int(subprocess.check_output((cli, "-v")).split()[2].partition(b".")[0]) if cli else 0


def old_cli() -> str:
    """Return the path of docker 20, which comes with dockerd on Debian 12; skips the test on other systems."""
    cli = TOOLS / "docker"
    if not cli.exists() or b"version 20." not in subprocess.check_output((cli, "-v")):
        pytest.skip("no docker CLI with BuildKit inside")
    return str(cli)


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])


class TestRegistry:
    """A running registry at `address` (`<host>:<port>`). The test's own requests to it are not encrypted."""

    __test__ = False

    def __init__(self, port: int, authorization: str = "", host: str = "127.0.0.1") -> None:
        self.address = self.plain_address = f"{host}:{port}"
        self.no_credentials = "no basic auth credentials"
        """Part of the error for a client that has not logged in."""
        self.wrong_login = f"login attempt to http://{self.address}/v2/ failed with status: 401 Unauthorized"
        """Part of the error for a login with a wrong password."""
        self._headers = {"Authorization": authorization} if authorization else {}

    def request(self, method: str, path: str, body: bytes | None = None, **headers: str) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection(self.plain_address, timeout=60)
        try:
            connection.request(method, path, body, {**self._headers, **headers})
            answer = connection.getresponse()
            answer.read()
        finally:
            connection.close()
        return answer

    def read(self, path: str, **headers: str) -> bytes:
        with closing(http.client.HTTPConnection(self.plain_address, timeout=60)) as connection:
            connection.request("GET", path, headers={**self._headers, **headers})
            return connection.getresponse().read()

    def push(self, name: str, tag: str, image: TestImage) -> str:
        """Push an image with plain HTTP. Return its manifest's digest."""
        for blob in image.blobs.values():
            self.push_blob(name, blob)
        return self.push_manifest(name, tag, image.manifest, image.media_type)

    def push_blob(self, name: str, blob: bytes) -> str:
        place = self.request("POST", f"/v2/{name}/blobs/uploads/").headers["Location"]
        path = place.partition(self.plain_address)[2] or place
        answer = self.request("PUT", f"{path}{'&' if '?' in path else '?'}digest={digest(blob)}", blob)
        assert answer.status == 201, answer.status
        return digest(blob)

    def push_manifest(self, name: str, tag: str, body: bytes, media_type: str) -> str:
        answer = self.request("PUT", f"/v2/{name}/manifests/{tag}", body, **{"Content-Type": media_type})
        assert answer.status == 201, answer.status
        return digest(body)

    def push_index(self, name: str, tag: str, images: dict[str, TestImage]) -> str:
        """Push images and their index; keys are `os/architecture[/variant]`."""
        entries = []
        for platform, image in images.items():
            self.push(name, digest(image.manifest), image)
            names = dict(zip(("os", "architecture", "variant"), platform.split("/"), strict=False))
            entry = {"mediaType": image.media_type, "size": len(image.manifest), "digest": digest(image.manifest)}
            entries.append({**entry, "platform": names})
        kind = "application/vnd.docker.distribution.manifest.list.v2+json"
        body = json.dumps({"schemaVersion": 2, "mediaType": kind, "manifests": entries}).encode()
        return self.push_manifest(name, tag, body, kind)


RegistryRunner = Callable[..., AbstractContextManager[TestRegistry]]


@contextmanager
def running_registry(
    directory: Path,
    *,
    users: dict[str, str] | None = None,
    host: str = "127.0.0.1",
    tls: dict[str, object] | None = None,
    auth: dict[str, object] | None = None,
    port: int | None = None,
    access_log: Path | None = None,
) -> Iterator[TestRegistry]:
    """Run a registry during the block.

    Args:
        directory: Where it stores its data.
        users: Names and passwords for basic authentication.
        host: The address to listen on.
        tls: That section of its configuration.
        auth: That section of its configuration.
        port: Any free one by default.
        access_log: A file that gets a line for each request, after its response.
    """
    binary = tool("docker-registry")
    directory.mkdir(parents=True, exist_ok=True)
    port = port or free_port()
    config: dict[str, object] = {
        "version": 0.1,
        "log": {"level": "error", "accesslog": {"disabled": access_log is None}},
        "storage": {"filesystem": {"rootdirectory": str(directory / "data")}, "delete": {"enabled": True}},
        "http": {"addr": f"{host}:{port}", **({"tls": tls} if tls else {})},
        **({"auth": auth} if auth else {}),
    }
    authorization = ""
    if users:
        lines = [f"{name}:{_bcrypt(password)}" for name, password in users.items()]
        (directory / "htpasswd").write_text("\n".join(lines) + "\n")
        config["auth"] = {"htpasswd": {"realm": "test", "path": str(directory / "htpasswd")}}
        name, password = next(iter(users.items()))
        authorization = "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()
    (directory / "config.json").write_text(json.dumps(config))  # JSON is YAML
    with open(access_log or os.devnull, "ab") as output:
        process = subprocess.Popen(
            [binary, "serve", str(directory / "config.json")],
            stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.DEVNULL,
            env={"PATH": os.defpath, "GOGC": os.environ.get("GOGC", "")},
        )  # fmt: skip
    try:
        _await_port(host, port, process)
        yield TestRegistry(port, authorization, host)
    finally:
        process.terminate()
        process.wait(DEADLINE_S)


def _await_port(host: str, port: int, process: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while True:
        try:
            socket.create_connection((host, port), timeout=1).close()
        except OSError:
            assert process.poll() is None, "the registry ended"
            assert time.monotonic() < deadline, "the registry does not listen"
            time.sleep(0.02)
        else:
            return


def _bcrypt(password: str) -> str:
    """Hash a password with the system's libcrypt, at the lowest cost. Python 3.13 has no module for it."""
    crypt = ctypes.CDLL("libcrypt.so.1").crypt
    crypt.restype = ctypes.c_char_p
    return str(crypt(password.encode(), b"$2b$04$" + b"." * 22).decode())
