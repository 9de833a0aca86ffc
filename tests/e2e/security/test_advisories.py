"""Tries the advisories of other engines that no other test covers. docs/internals/design/security.md lists them all."""

import contextlib
import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from engine.builder.documents.provenance import Invocation, parameters_of, provenance
from engine.formats.dockerfile.steps import assemble
from engine.formats.llb import operations as op
from tests.support.builds.capabilities import (
    check,
    mount,
    solve,
)
from tests.support.builds.graphs import (
    commit,
    server,  # noqa: F401 - server is a fixture
)
from tests.support.builds.protocol import file, run, step
from tests.support.commands.name_server import NAME_SERVER
from tests.support.engine import Engine
from tests.support.images import busybox_layer, image_of, layer_of
from tests.support.security.escapes import attempt, entry, layer, load
from tests.support.storage.git import git

pytestmark = pytest.mark.root


def test_archives_change_no_mode_or_owner_on_the_host(engine: Engine, tmp_path: Path) -> None:
    """CVE-2021-32760, CVE-2021-41089: an entry's attributes are applied through a link."""
    (tmp_path / "victim").touch(0o600)
    before = [path.stat() for path in (tmp_path, tmp_path / "victim")]
    opened = {"mode": 0o4777, "uid": 7}
    to_file, to_folder = (entry("s", tarfile.SYMTYPE, str(path), **opened) for path in (tmp_path / "victim", tmp_path))
    container = engine.out("create", "busybox", "true")
    for archive in (
        layer(to_file, entry("h", tarfile.LNKTYPE, "s", **opened)),
        layer(to_folder, entry("s/", tarfile.DIRTYPE, **opened)),
        layer(to_folder, entry("s/.", tarfile.DIRTYPE, **opened)),
        layer(entry("s", tarfile.DIRTYPE, **opened), to_folder),
    ):
        engine.request("POST", "/images/load", image_of(busybox_layer(), archive).docker_archive("modes"))
        engine.request("PUT", f"/containers/{container}/archive?path=/tmp", archive)
    assert [path.stat() for path in (tmp_path, tmp_path / "victim")] == before


def test_a_volume_of_an_image_is_filled_only_from_the_image(engine: Engine, tmp_path: Path) -> None:
    """CVE-2022-23648: its path climbs to the host, or is a link."""
    (tmp_path / "secret").write_text("of the host")
    for number, path in enumerate((f"/{'../' * 12}{tmp_path}", "/link")):
        load(engine, f"volumes:{number}", layer(entry("link", tarfile.SYMTYPE, str(tmp_path))), Volumes={path: {}})
        done = engine.cli("run", "--rm", f"volumes:{number}", "cat", f"{tmp_path}/secret", check=False)
        assert done.returncode
        assert "of the host" not in done.stdout


def test_a_history_without_times_is_listed(engine: Engine) -> None:
    """CVE-2024-36620."""
    image = image_of(busybox_layer())
    files = {
        "layer.tar": busybox_layer(),
        "config.json": json.dumps({**json.loads(image.config), "history": [{"created": None}]}).encode(),
        "manifest.json": b'[{"Config": "config.json", "RepoTags": ["timeless:1"], "Layers": ["layer.tar"]}]',
    }
    engine.request("POST", "/images/load", layer_of(files))
    assert len(engine.json("/images/timeless:1/history")) == 1


def test_a_null_byte_in_a_mount_starts_no_container(engine: Engine) -> None:
    """CVE-2021-43784: what follows the byte was read as further settings."""
    for source, target in (("/tmp\0x", "/m"), ("/tmp", "/m\0x")):
        host = {"Mounts": [{"Type": "bind", "Source": source, "Target": target}]}
        status, answer = engine.request("POST", "/containers/create", {"Image": "busybox", "HostConfig": host})
        assert status == 400 or engine.request("POST", f"/containers/{json.loads(answer)['Id']}/start")[0] >= 400
    assert attempt(engine, "echo", "well") == "well\n"


def test_a_huge_range_of_processors_is_refused(engine: Engine) -> None:
    """CVE-2018-20699: the range was expanded in memory."""
    for field in ("CpusetCpus", "CpusetMems"):
        body = {"Image": "busybox", "Cmd": ["true"], "HostConfig": {field: "0-9223372036854775806"}}
        assert engine.request("POST", "/containers/create", body)[0] == 400


def test_an_internal_network_has_no_name_server_of_the_host() -> None:
    """CVE-2024-29018: a server on the host's loopback is asked from the host, and so past the firewall."""
    with contextlib.closing(Engine()) as engine:
        engine.covers["/etc/resolv.conf"] = engine.root / "resolv.conf"
        engine.covers["/etc/resolv.conf"].write_text("nameserver 127.0.0.1\n")
        engine.start()
        engine.load_busybox()
        command = ["nsenter", "-t", str(engine.process.pid), "-n", sys.executable, "-c", NAME_SERVER]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as serving:
            try:
                assert serving.stdout.readline() == "ready\n"
                for name, is_internal in (("outer", False), ("inner", True)):
                    engine.cli("network", "create", f"--internal={is_internal}", name)
                    lookup = ("run", "--rm", f"--network={name}", "busybox", "nslookup", "-type=a", "x.example")
                    assert ("192.0.2.7" in engine.out(*lookup, check=False)) != is_internal
            finally:
                serving.kill()


@pytest.mark.parametrize("mode", ["min", "max"])
def test_provenance_has_no_password_of_a_repository(mode: str) -> None:
    """CVE-2023-26054."""
    url = "https://ahab:sesame@example.com/ship.git"
    graph = assemble(step(op.Source("git://example.com/ship.git", {"git.fullurl": url})))
    invocation = Invocation(
        build_id="one",
        frontend="dockerfile.v0",
        options={"context": url, "vcs:source": url},
        graph=graph,
        sources=tuple((vertex, "sha1:" + "0" * 40) for vertex in graph.vertices.values()),
        host=op.Platform(os="linux", architecture="amd64"),
        started_at=0,
        finished_at=0,
    )
    predicate = provenance(invocation, parameters_of({"mode": mode})).predicate
    assert b"example.com/ship.git" in predicate
    assert b"sesame" not in predicate


async def test_a_subdirectory_of_a_repository_stays_inside(engine: Engine, server: str, tmp_path: Path) -> None:  # noqa: F811
    """CVE-2026-33748: through `..`, and through a link in the repository."""
    git(tmp_path, "init", "-q", "-b", "main")
    os.symlink("/", tmp_path / "root")
    os.symlink("../" * 12, tmp_path / "up")
    commit(tmp_path, "inside")
    for folder in ("", "root", "up", "../" * 12):
        files = step(op.Source(f"git://repository#main:{folder}", {"git.fullurl": f"{server}/.git"}))
        error = await solve(engine, check("test ! -e /m/etc -a ! -e /m/proc", mount(input=1), files=files))
        assert not error or (folder and "exit code" not in error), error


@pytest.mark.parametrize("kind", ["p", "c 1 3"])
async def test_a_file_action_opens_no_special_file(engine: Engine, kind: str) -> None:
    """CVE-2026-93320: a pipe would block the action, and a device would be the host's."""
    written = file(run(f"mknod /special {kind}"), "/special", b"data")
    error = await solve(engine, check("grep -q data /m/special", mount(input=1), files=written))
    assert "exit code" not in error


async def test_a_file_action_removes_nothing_of_the_host(engine: Engine, tmp_path: Path) -> None:
    """CVE-2026-15791."""
    (tmp_path / "victim").touch()
    for path in ("..", "/", f"{'../' * 12}{tmp_path}", "/link/victim", "/link/"):
        action = op.FileAction(secondary_input=op.NONE, rm=op.Remove(path=path, allow_missing=True))
        await solve(engine, step(op.File(actions=(action,)), run(f"ln -s {tmp_path} /link")))
    assert (tmp_path / "victim").exists()
    assert attempt(engine, "echo", "well") == "well\n"


@pytest.mark.runc_since("1.3")
def test_an_image_cannot_turn_a_numeric_user_into_root(engine: Engine) -> None:
    """CVE-2016-3697, CVE-2026-46680: users and groups that are named like numbers."""
    names = {"etc/passwd": b"1000:x:0:0::/:/bin/sh\n", "etc/group": b"1000:x:0:\n2000:x:0:\n"}
    image = image_of(busybox_layer(), layer_of({"etc": None, **names}), User="1000:1000")
    assert engine.request("POST", "/images/load", image.docker_archive("numbers"))[0] == 200
    ids = ("sh", "-c", "echo $(id -u) $(id -G)")
    assert engine.out("run", "--rm", "--group-add", "2000", "numbers", *ids) == "1000 1000 2000"
    container = engine.out("run", "-d", "-u", "5", "numbers", "sleep", "600")
    assert engine.out("exec", "-u", "+01000:1000", container, *ids) == "1000 1000"
    engine.out("rm", "-f", container)
