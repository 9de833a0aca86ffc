"""Mounts of every kind: subpaths, images, options, refusals, and volumes of other containers."""

import contextlib
import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.engine import Engine

pytestmark = pytest.mark.root


def create(engine: Engine, *mounts: dict[str, Any], prefix: str = "", **host: Any) -> tuple[int, str]:
    """Return the status, and the id or the error message."""
    body = {"Image": "busybox", "Cmd": ["true"], "HostConfig": {"Mounts": mounts, **host}}
    status, answer = engine.request("POST", f"{prefix}/containers/create", body)
    decoded = json.loads(answer)
    return status, str(decoded.get("Id") or decoded["message"])


def mounted(engine: Engine, mount: str, *command: str, check: bool = True) -> Any:
    return engine.cli("run", "--rm", "--mount", mount, "busybox", *command, check=check)


def test_a_volume_subpath_can_be_mounted(engine: Engine) -> None:
    """A directory or a file of it. Missing ones are not created; links inside the volume are followed."""
    fill = "mkdir -p /v/sub/deep; echo one > /v/sub/file; ln -s sub /v/link; echo outside > /v/outside"
    engine.cli("run", "--rm", "-v", "data:/v", "busybox", "sh", "-c", fill)
    part = "type=volume,src=data,dst=/m,volume-subpath=sub"
    assert mounted(engine, part, "ls", "/m").stdout.split() == ["deep", "file"]
    assert mounted(engine, "type=volume,src=data,dst=/m,volume-subpath=link", "cat", "/m/file").stdout == "one\n"
    assert mounted(engine, "type=volume,src=data,dst=/f,volume-subpath=sub/file", "cat", "/f").stdout == "one\n"
    mounted(engine, part, "touch", "/m/new")
    assert "Read-only" in mounted(engine, part + ",readonly", "touch", "/m/x", check=False).stderr
    missing = mounted(engine, "type=volume,src=data,dst=/m,volume-subpath=nothing", "true", check=False)
    assert missing.returncode != 0
    assert "cannot access path nothing: no such file or directory" in missing.stderr
    engine.cli("create", "--name", "still", "--mount", "type=volume,src=data,dst=/m,volume-subpath=sub", "busybox")
    engine.cli("cp", "still:/m/file", str(engine.root / "copied"))
    assert (engine.root / "copied").read_text() == "one\n"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["subpath", "short bind"])
def test_a_restart_policy_waits_for_a_file_of_a_late_disk(engine: Engine, tmp_path: Path, kind: str) -> None:
    for folder in ("disk", "empty"):
        (tmp_path / folder).mkdir()
    (tmp_path / "disk/file").write_text("settings")

    def show(folder: str) -> None:
        (tmp_path / "next").symlink_to(folder)
        (tmp_path / "next").replace(tmp_path / "current")

    show("disk")
    engine.cli("volume", "create", "-o", "type=none", "-o", "o=bind", "-o", f"device={tmp_path}/current", "disk")
    mounts = {
        "subpath": "--mount=src=disk,dst=/file,volume-subpath=file",
        "short bind": f"--volume={tmp_path}/current/file:/file",
    }
    script = "until rm /exit; do sleep 0.1; done"
    engine.cli("run", "-d", "--name=app", "--restart=always", mounts[kind], "busybox", "sh", "-c", script)
    show("empty")
    engine.touch_to_exit("app", "/exit")
    error = "error mounting" if kind == "subpath" else "is missing, but was there at the last start"
    engine.wait_for(lambda: error in engine.json("/containers/app/json")["State"]["Error"])
    show("disk")
    engine.wait_for(lambda: engine.cli("exec", "app", "cat", "/file", check=False).stdout == "settings")


def test_a_subpath_never_leads_out_of_its_volume(engine: Engine, tmp_path: Path) -> None:
    """Neither by its path nor by links that another user of the volume created."""
    (tmp_path / "secret").write_text("the host's")
    plant = f"ln -s / /v/root; ln -s {tmp_path} /v/away; ln -s ../../.. /v/up; mkdir /v/dir; ln -s /etc /v/dir/etc"
    engine.cli("run", "--rm", "-v", "data:/v", "busybox", "sh", "-c", plant)
    for subpath in ("root", "away", "up", "dir/etc", "away/secret", "root/etc"):
        done = mounted(engine, f"type=volume,src=data,dst=/m,volume-subpath={subpath}", "ls", "/m", check=False)
        assert done.returncode != 0
        assert "path concatenation escapes the base directory" in done.stderr
    volume = {"Type": "volume", "Source": "data", "Target": "/m"}
    for subpath in ("..", "../x", "/etc", "dir/../../x"):
        status, message = create(engine, {**volume, "VolumeOptions": {"Subpath": subpath}})
        assert (status, "subpath must be a relative path within the volume" in message) == (400, True)
    status, message = create(engine, {**volume, "VolumeOptions": {"Subpath": "dir"}}, prefix="/v1.44")
    assert (status, message) == (400, "VolumeOptions.Subpath needs API v1.45 or newer")


@pytest.mark.current_cli
def test_an_image_as_a_mount(engine: Engine) -> None:
    """Its files, read-only, as a whole or in part, with one or several layers; kept while a container
    uses it."""
    engine.cli("run", "--name", "writer", "busybox", "sh", "-c", "mkdir /data; echo upper > /data/file; rm /etc/group")
    engine.cli("commit", "writer", "layered")
    engine.cli("rm", "writer")
    for image in ("busybox", "layered"):
        image_mount = f"type=image,src={image},dst=/m"
        assert mounted(engine, image_mount, "cat", "/m/etc/passwd").stdout.startswith("root:")
        assert "Read-only" in mounted(engine, image_mount, "touch", "/m/x", check=False).stderr
    assert mounted(engine, "type=image,src=layered,dst=/m", "ls", "/m/data", "/m/etc").stdout.count("group") == 0
    part = "type=image,src=layered,dst=/m,image-subpath=data"
    assert mounted(engine, part, "ls", "/m").stdout == "file\n"
    assert mounted(engine, part + "/file", "cat", "/m").stdout == "upper\n"
    assert "group" not in mounted(engine, "type=image,src=layered,dst=/m", "ls", "/m/etc").stdout.split()
    image_mount = "type=image,src=layered,dst=/m"
    engine.cli("create", "--name", "holder", "--mount", image_mount, "busybox", "cat", "/m/data/file")
    mounts = engine.json("/containers/holder/json")["Mounts"]
    assert [(row["Type"], row["Source"], row["Destination"], row["RW"]) for row in mounts] == [
        ("image", "layered", "/m", False)
    ]
    engine.cli("cp", "holder:/m/data/file", str(engine.root / "copied"))
    assert (engine.root / "copied").read_text() == "upper\n"
    engine.cli("rmi", "-f", "layered")
    engine.restart()
    assert engine.out("start", "-a", "holder") == "upper"
    image = {"Type": "image", "Source": "nothing-here", "Target": "/m"}
    assert create(engine, image) == (404, "No such image: nothing-here:latest")
    assert create(engine, image, prefix="/v1.47") == (400, 'Mount type "Image" needs API v1.48 or newer')


def test_binds_of_the_mounts_api(engine: Engine, tmp_path: Path) -> None:
    """A missing source is 400 unless CreateMountpoint is set; and the messages of all other errors."""
    bind = {"Type": "bind", "Source": str(tmp_path / "new"), "Target": "/m"}
    status, message = create(engine, bind)
    assert status == 400
    assert message == f'invalid mount config for type "bind": bind source path does not exist: {tmp_path}/new'
    status, created = create(engine, {**bind, "BindOptions": {"CreateMountpoint": True}})
    assert status == 201, created
    engine.cli("start", created)
    assert (tmp_path / "new").is_dir()
    status, message = create(engine, {**bind, "BindOptions": {"CreateMountpoint": True}}, prefix="/v1.41")
    assert status == 201, message  # the directory exists now, and this API version ignores the option
    tmpfs = {"Type": "tmpfs", "Target": "/m"}
    for mount, expected in (
        ({**bind, "Type": "odd"}, "mount type unknown"),
        ({**bind, "VolumeOptions": {}}, 'VolumeOptions must not be specified on mount type "bind"'),
        ({**tmpfs, "BindOptions": {}}, 'BindOptions must not be specified on mount type "tmpfs"'),
        ({**tmpfs, "Source": "/x"}, "field Source must not be specified"),
        ({**bind, "Target": "/"}, "invalid specification: destination can't be '/'"),
    ):
        status, message = create(engine, mount)
        assert (status, expected in message) == (400, True), message
    assert create(engine, bind, bind) == (400, "Duplicate mount point: /m")
    assert create(engine, bind, Binds=["/tmp:/m"]) == (400, "Duplicate mount point: /m")
    status, message = create(engine, {"Type": "npipe", "Source": "x", "Target": "/m"})
    assert status == 501


def test_read_only_binds_are_read_only_all_the_way_down(engine: Engine, tmp_path: Path) -> None:
    """This includes mounts below, unless ReadOnlyNonRecursive is set or the API version is before 1.44."""
    (tmp_path / "below").mkdir()
    engine.in_namespace("mount", "-t", "tmpfs", "tmpfs", str(tmp_path / "below"))
    try:
        deep, readonly_bind = ("touch", "/m/below/x"), f"type=bind,src={tmp_path},dst=/m,readonly"
        assert "Read-only" in mounted(engine, readonly_bind, *deep, check=False).stderr
        assert mounted(engine, readonly_bind + ",bind-recursive=writable", *deep).returncode == 0
        alone = mounted(engine, readonly_bind + ",bind-recursive=disabled", "ls", "/m/below/x", check=False)
        assert "No such file" in alone.stderr
    finally:
        engine.in_namespace("umount", str(tmp_path / "below"))


def test_volumes_of_another_container(engine: Engine, tmp_path: Path) -> None:
    """Its volumes and binds, optionally read-only. The container's own destinations have priority. An unknown
    container is 400, because clients take 404 for a missing image."""
    options = ("-v", "data:/data", "-v", f"{tmp_path}:/host", "-v", "/anonymous")
    engine.cli("create", "--name", "donor", *options, "busybox")
    engine.cli("run", "--rm", "--volumes-from", "donor", "busybox", "sh", "-c", "echo a > /data/a; echo b > /host/b")
    assert (tmp_path / "b").read_text() == "b\n"
    done = engine.cli("run", "--rm", "--volumes-from", "donor:ro", "busybox", "touch", "/data/x", check=False)
    assert "Read-only" in done.stderr
    assert engine.out("run", "--rm", "--volumes-from", "donor", "-v", "other:/data", "busybox", "ls", "/data") == ""
    engine.cli("create", "--name", "heir", "--volumes-from", "donor", "busybox")
    mounts = {row["Destination"]: row["Type"] for row in engine.json("/containers/heir/json")["Mounts"]}
    assert mounts == {"/data": "volume", "/host": "bind", "/anonymous": "volume"}
    assert create(engine, VolumesFrom=["nobody"]) == (400, "No such container: nobody")
    assert create(engine, VolumesFrom=["donor:odd"]) == (400, "invalid mode: odd")
    assert create(engine, VolumesFrom=["donor:nocopy"]) == (400, "invalid mode: nocopy")


def test_generated_files_are_mounted_on_top_of_the_users_mounts(engine: Engine) -> None:
    """A volume or a tmpfs at /etc contains the container's own /etc/hosts; one at /sbin contains the init
    program."""
    for options in (("-v", "etc:/etc"), ("--tmpfs", "/etc")):
        output = engine.out("run", "--rm", *options, "-h", "mine", "busybox", "sh", "-c", "cat /etc/hostname; ls /etc")
        assert output.split()[0] == "mine"
        assert {"hosts", "resolv.conf"} < set(output.split())
    assert "docker-init" in engine.out("run", "--rm", "--init", "-v", "sbin:/sbin", "busybox", "ps")


def test_a_file_is_not_mounted_onto_a_directory(engine: Engine) -> None:
    """With the well-known message; the same for a directory on a file."""
    for bind in ("/etc/passwd:/etc", "/etc:/etc/passwd"):
        failed = engine.cli("run", "--rm", "-v", bind, "busybox", "true", check=False)
        assert "not a directory: Are you trying to mount a directory onto a file (or vice-versa)?" in failed.stderr


def test_propagation_needs_a_shared_or_slave_source_mount(engine: Engine, tmp_path: Path) -> None:
    def run(mode: str) -> str:
        return engine.cli("run", "--rm", "-v", f"{tmp_path}/below:/m:{mode}", "busybox", "true", check=False).stderr

    subprocess.run(["mount", "-t", "tmpfs", "--make-private", "none", tmp_path], check=True)
    try:
        refusal = f"path {tmp_path}/below is mounted on {tmp_path} but it is not a shared"
        assert f"{refusal} mount" in run("rshared")
        assert f"{refusal} or slave mount" in run("rslave")
        assert run("rprivate") == ""
        subprocess.run(["mount", "--make-shared", tmp_path], check=True)
        assert run("rshared") == run("rslave") == ""
    finally:
        subprocess.run(["umount", "--lazy", tmp_path], check=True)


@pytest.mark.slow
def test_a_shared_bind_passes_mounts_to_the_host_and_nothing_else(tmp_path: Path) -> None:
    """As with systemd, the exec root is behind a link (/var/run) on a shared mount (/run). So is the bind's source."""
    with contextlib.ExitStack() as stack:
        subprocess.run(["mount", "-t", "tmpfs", "--make-shared", "none", tmp_path], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", tmp_path], check=True)
        for folder in ("exec", "source/inner"):
            (tmp_path / folder).mkdir(parents=True)
        engine = stack.enter_context(contextlib.closing(Engine()))
        (engine.root / "exec").symlink_to(tmp_path / "exec")
        engine.start()
        engine.load_busybox()
        bind = f"{tmp_path}/source:/m:rshared"
        engine.cli("run", "--rm", "--privileged", "-v", bind, "busybox", "mount", "-t", "tmpfs", "none", "/m/inner")
        points = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()]
        assert [point for point in points if point.startswith(f"{tmp_path}/")] == [f"{tmp_path}/source/inner"]


@pytest.mark.slow
def test_the_host_can_unmount_the_source_of_a_bind(engine: Engine, tmp_path: Path) -> None:
    """The engine keeps nothing of it open. Nomad and the kubelet unmount the secrets of a task when it has ended."""
    engine.cli("create", "--name=task", "-v", f"{tmp_path}:/secrets", "-w", "/secrets", "busybox", "sleep", "999")
    for commands in (["start"], ["restart -t 0", "stop -t 0"], ["start", "rm -f"]):
        subprocess.run(["mount", "-t", "tmpfs", "none", tmp_path], check=True)
        try:
            for command in commands:
                engine.cli(*command.split(), "task")
            subprocess.run(["umount", tmp_path], check=True)
        finally:
            subprocess.run(["umount", "--lazy", "--quiet", tmp_path], check=False)
