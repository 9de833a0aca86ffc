"""Bytes that are not UTF-8, or not ASCII, in paths, URLs, JSON and .dockerignore."""

import json
import os
import socket
from pathlib import Path

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.engine import Daemon
from tests.twin.twins import CURRENT_VERSION, Twins

pytestmark = [pytest.mark.root, pytest.mark.slow]
LATIN_1_NAME = os.fsdecode(b"M\xfcller")
REPLACED_NAME = "M\ufffdller"
MAKE_FILES = r"mkdir /d; cd /d; echo right >$(printf 'M\374ller'); echo wrong >$1; mkdir Größe $(printf '\377')"


@pytest.fixture(params=["docker", "ishmael"])
def daemon(twins: Twins, request: pytest.FixtureRequest) -> Daemon:
    chosen: Daemon = getattr(twins, request.param)
    return chosen


def container_with_files(daemon: Daemon) -> str:
    container = daemon.out("create", "--network=none", "busybox", "sh", "-c", MAKE_FILES, "sh", REPLACED_NAME)
    daemon.cli("start", "--attach", container)
    return container


def test_a_path_in_a_query_keeps_its_bytes(twins: Twins, tmp_path: Path) -> None:
    check_copies(twins.ishmael, tmp_path / "ishmael")
    if twins.peer_version >= CURRENT_VERSION:  # dockerd 20.10 reads the wrong file.
        check_copies(twins.docker, tmp_path / "docker")


def check_copies(daemon: Daemon, folder: Path) -> None:
    container = container_with_files(daemon)
    folder.mkdir()
    daemon.cli("cp", f"{container}:/d/{LATIN_1_NAME}", str(folder))
    assert {path.name: path.read_text() for path in folder.iterdir()} == {LATIN_1_NAME: "right\n"}
    daemon.cli("cp", f"{folder}/.", f"{container}:/d/\udcff")
    assert daemon.request("HEAD", f"/containers/{container}/archive?path=/d/%ff/M%fcller")[0] == 200
    status, body = daemon.request("GET", f"/containers/{container}/archive?path=/d/%fe")
    assert status == 404
    assert "/d/\ufffd " in json.loads(body)["message"]


def test_a_url_may_have_raw_bytes(daemon: Daemon) -> None:
    """The later requests wait behind the first on one connection."""
    container = container_with_files(daemon)
    paths = ("/d/Größe".encode(), b"/d/\xff", b"/d/\xfe")
    with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as responses:
        sock.settimeout(DEADLINE_S)
        sock.connect(str(daemon.socket))
        request = b"HEAD /containers/%s/archive?path=%s HTTP/1.1\r\nHost: localhost\r\n\r\n"
        sock.sendall(b"".join(request % (container.encode(), path) for path in paths))
        statuses = (line.split()[1] for line in responses if line.startswith(b"HTTP/"))
        assert [next(statuses, None) for _ in paths] == [b"200", b"200", b"404"]


def test_a_lone_surrogate_in_json_is_replaced(daemon: Daemon) -> None:
    labels = {"lone": "a\ud800b\udcfc", "pair": "\ud83d\U0001f433", "text": "\\ud800"}
    container = daemon.post("/containers/create", {"Image": "busybox", "Cmd": ["true"], "Labels": labels})["Id"]
    stored = daemon.json(f"/containers/{container}/json")["Config"]["Labels"]
    assert stored == {"lone": "a\ufffdb\ufffd", "pair": "\ufffd\U0001f433", "text": "\\ud800"}
    rows = daemon.json('/containers/json?all=1&filters={"label":["lone=a%5Cud800b%5Cudcfc"]}')
    assert [row["Id"] for row in rows] == [container]
