"""Files: volumes, binds, copies in and out, differences, exports."""

import contextlib
import io
import json
import os
import subprocess
import tarfile
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from tests.support.engine import Engine, UnixConnection
from tests.support.images import link_layer
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root


def test_a_named_volume_outlives_its_containers(engine: Engine) -> None:
    """Another container reads what one wrote; a volume in use cannot be removed."""
    engine.cli("run", "--rm", "-v", "data:/data", "busybox", "sh", "-c", "echo kept > /data/file")
    engine.cli("run", "-d", "--name", "user", "-v", "data:/data:ro", "busybox", "sleep", "1000")
    assert engine.out("exec", "user", "cat", "/data/file") == "kept"
    assert engine.cli("exec", "user", "touch", "/data/x", check=False).returncode != 0
    assert engine.out("volume", "ls", "-q") == "data"
    place = Path(engine.out("volume", "inspect", "-f", "{{.Mountpoint}}", "data"))
    assert (place / "file").read_text() == "kept\n"
    assert engine.request("DELETE", "/volumes/data")[0] == 409
    assert "volume is in use" in engine.cli("volume", "rm", "data", check=False).stderr
    engine.cli("rm", "-f", "user")
    assert engine.out("volume", "rm", "data") == "data"
    assert engine.request("GET", "/volumes/data")[0] == 404
    assert not place.exists()


def test_a_new_volume_begins_with_the_images_files(engine: Engine) -> None:
    """Copy-up, once, and not with nocopy."""
    assert engine.out("run", "--rm", "-v", "etc:/etc", "busybox", "cat", "/etc/passwd").startswith("root:")
    engine.cli("run", "--rm", "-v", "etc:/etc", "busybox", "rm", "/etc/passwd")
    assert (
        engine.cli("run", "--rm", "-v", "etc:/etc", "busybox", "test", "-e", "/etc/passwd", check=False).returncode == 1
    )
    assert (
        engine.cli(
            "run", "--rm", "-v", "no:/etc:nocopy", "busybox", "test", "-e", "/etc/passwd", check=False
        ).returncode
        == 1
    )


def test_anonymous_volumes_go_with_their_container(engine: Engine) -> None:
    """With --rm and with rm -v, but not with rm alone."""
    engine.cli("run", "--rm", "-v", "/data", "busybox", "true")
    assert engine.out("volume", "ls", "-q") == ""
    engine.cli("create", "--name", "one", "-v", "/data", "busybox")
    engine.cli("rm", "-v", "one")
    assert engine.out("volume", "ls", "-q") == ""
    engine.cli("create", "--name", "two", "-v", "/data", "busybox")
    engine.cli("rm", "two")
    assert len(engine.out("volume", "ls", "-q")) == 64
    engine.cli("volume", "prune", "-f")
    assert engine.out("volume", "ls", "-q") == ""


def test_a_host_directory_can_be_bind_mounted(engine: Engine, tmp_path: Path) -> None:
    """Read-write, :ro, a single file. Missing directories are created for -v and refused for --mount."""
    (tmp_path / "file").write_text("from the host\n")
    engine.cli("run", "--rm", "-v", f"{tmp_path}:/c", "busybox", "sh", "-c", "cp /c/file /c/copy")
    assert (tmp_path / "copy").read_text() == "from the host\n"
    output = engine.cli(
        "run", "--rm", "-v", f"{tmp_path}:/c:ro", "busybox", "sh", "-c", "cat /c/file; touch /c/x", check=False
    )
    assert (output.stdout, output.returncode) == ("from the host\n", 1)
    assert "Read-only file system" in output.stderr
    assert (
        engine.out("run", "--rm", "-v", f"{tmp_path}/file:/etc/motd:ro", "busybox", "cat", "/etc/motd")
        == "from the host"
    )
    engine.cli("run", "--rm", "-v", f"{tmp_path}/new/one:/c", "busybox", "touch", "/c/made")
    assert (tmp_path / "new/one/made").exists()
    refused = engine.cli(
        "run", "--rm", "--mount", f"type=bind,src={tmp_path}/missing,dst=/c", "busybox", "true", check=False
    )
    assert "bind source path does not exist" in refused.stderr


def test_read_only_means_the_mounts_below_too(engine: Engine, tmp_path: Path) -> None:
    """A writable mount inside a read-only bind is read-only as well (kernels from 5.12)."""
    below = tmp_path / "below"
    below.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", below], check=True)
    try:
        done = engine.cli("run", "--rm", "-v", f"{tmp_path}:/c:ro", "busybox", "touch", "/c/below/x", check=False)
        assert "Read-only file system" in done.stderr
    finally:
        subprocess.run(["umount", below], check=True)


def test_volumes_from_another_container(engine: Engine) -> None:
    engine.cli("run", "--name", "donor", "-v", "data:/data", "busybox", "sh", "-c", "echo given > /data/f")
    assert engine.out("run", "--rm", "--volumes-from", "donor", "busybox", "cat", "/data/f") == "given"
    assert (
        engine.cli("run", "--rm", "--volumes-from", "donor:ro", "busybox", "touch", "/data/g", check=False).returncode
        == 1
    )


@pytest.mark.slow
@pytest.mark.parametrize("running", [True, False])
def test_cp_copies_into_and_out_of_a_container(engine: Engine, tmp_path: Path, running: bool) -> None:
    """A file, a directory, a new name; into a running and into a stopped container."""
    (tmp_path / "tree/deep").mkdir(parents=True)
    (tmp_path / "tree/deep/leaf").write_text("leaf\n")
    (tmp_path / "tree/run.sh").write_text("#!/bin/sh\n")
    (tmp_path / "tree/run.sh").chmod(0o755)
    if running:
        engine.cli("run", "-d", "--name", "box", "-v", "vol:/vol", "busybox", "sleep", "1000")
    else:
        engine.cli("create", "--name", "box", "-v", "vol:/vol", "busybox")
    engine.cli("cp", f"{tmp_path}/tree", "box:/tmp/")
    engine.cli("cp", f"{tmp_path}/tree/deep/leaf", "box:/etc/renamed")
    engine.cli("cp", f"{tmp_path}/tree/deep/.", "box:/vol")
    engine.cli("cp", "box:/tmp/tree", f"{tmp_path}/back")
    assert (tmp_path / "back/deep/leaf").read_text() == "leaf\n"
    assert os.access(tmp_path / "back/run.sh", os.X_OK)
    engine.cli("cp", "box:/etc/renamed", f"{tmp_path}/renamed")
    assert (tmp_path / "renamed").read_text() == "leaf\n"
    assert engine.out("run", "--rm", "-v", "vol:/vol", "busybox", "cat", "/vol/leaf") == "leaf"
    missing = engine.cli("cp", "box:/nothing", str(tmp_path), check=False)
    assert "Could not find the file /nothing in container box" in missing.stderr
    if running:
        assert engine.out("exec", "box", "cat", "/tmp/tree/deep/leaf") == "leaf"


def test_cp_as_a_stream_and_through_links(engine: Engine) -> None:
    """`-` is a tar; a link to the host's root leads to the container's root."""
    engine.cli(
        "run", "-d", "--name", "box", "busybox", "sh", "-c", "ln -s /etc/passwd /link; ln -s / /loop; sleep 1000"
    )
    engine.wait_for(lambda: engine.cli("exec", "box", "test", "-e", "/loop", check=False).returncode == 0)
    got = subprocess.run(
        [tool("docker"), "cp", "-L", "box:/loop/link", "-"], env=engine.environment, capture_output=True, check=True
    ).stdout
    with tarfile.open(fileobj=io.BytesIO(got)) as tar:
        member = tar.getmembers()[0]
        content = tar.extractfile(member)
        assert content is not None
        assert content.read().startswith(b"root:x:0:0:root:/root:/bin/sh\n")
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        entry = tarfile.TarInfo("put")
        entry.size = 3
        tar.addfile(entry, io.BytesIO(b"put"))
    subprocess.run(
        [tool("docker"), "cp", "-", "box:/loop/tmp"], env=engine.environment, input=out.getvalue(), check=True
    )
    assert engine.out("exec", "box", "cat", "/tmp/put") == "put"
    status, _ = engine.request("PUT", "/containers/box/archive?path=/etc/passwd", out.getvalue())
    assert status == 400
    assert engine.request("HEAD", "/containers/box/archive?path=/nothing")[0] == 404


@pytest.mark.parametrize("before", ["start", "stop"])
def test_a_start_waits_for_an_upload_that_has_the_layer_mounted(engine: Engine, before: str) -> None:
    """A second overlay would remember that /second is missing, after the first one has created it."""
    script = "until [ -L /second ]; do echo waiting; sleep 0.05; done; echo found; sleep 1000"
    engine.cli("create", "--name=box", "--stop-timeout=0", "busybox", "sh", "-c", script)
    engine.cli(before, "box")
    first, second = link_layer("first", "target")[: tarfile.BLOCKSIZE], link_layer("second", "target")
    with contextlib.closing(UnixConnection(str(engine.socket))) as upload, ThreadPoolExecutor() as clients:
        upload.request("PUT", "/containers/box/archive?path=/", first, {"Content-Length": str(len(first + second))})
        upper = engine.json("/containers/box/json")["GraphDriver"]["Data"]["UpperDir"]
        engine.wait_for(lambda: Path(upper, "first").is_symlink())
        restart = clients.submit(engine.cli, "restart", "box")
        has_waited = not wait([restart], timeout=0.5).done
        upload.send(second)
        assert upload.getresponse().status == 200
        restart.result()
    engine.wait_for(lambda: "found" in engine.out("logs", "box"), 10)
    assert has_waited


def test_a_second_start_reports_the_outcome_of_the_one_in_progress(engine: Engine) -> None:
    engine.cli("create", "--name=box", "busybox", "/missing")
    first, second = link_layer("first", "target")[: tarfile.BLOCKSIZE], link_layer("second", "target")
    with contextlib.closing(UnixConnection(str(engine.socket))) as upload, ThreadPoolExecutor() as clients:
        upload.request("PUT", "/containers/box/archive?path=/", first, {"Content-Length": str(len(first + second))})
        upper = engine.json("/containers/box/json")["GraphDriver"]["Data"]["UpperDir"]
        engine.wait_for(lambda: Path(upper, "first").is_symlink())
        starts = [clients.submit(engine.request, "POST", "/containers/box/start") for _ in range(2)]
        done_early = wait(starts, timeout=0.5).done
        upload.send(second)
        assert upload.getresponse().status == 200
        assert [start.result()[0] for start in starts] == [400, 400]
    assert not done_early


def test_cp_into_a_read_only_container_is_refused(engine: Engine, tmp_path: Path) -> None:
    """Its root is read-only for all users; its volumes are not."""
    (tmp_path / "f").write_text("x")
    engine.cli("run", "-d", "--name", "box", "--read-only", "-v", "vol:/vol", "busybox", "sleep", "1000")
    assert "read-only" in engine.cli("cp", f"{tmp_path}/f", "box:/tmp/f", check=False).stderr
    engine.cli("cp", f"{tmp_path}/f", "box:/vol/f")
    assert engine.out("exec", "box", "cat", "/vol/f") == "x"


@pytest.mark.parametrize(
    "mount", ["type=bind,source={},target=/a/b,readonly", "type=volume,source=vol,target=/a/b,readonly",
              pytest.param("type=image,source=busybox,target=/a/b", marks=pytest.mark.current_cli)],
)  # fmt: skip
def test_cp_writes_nothing_below_a_read_only_mount(engine: Engine, tmp_path: Path, mount: str) -> None:
    """An archive for the directory above it, and one that goes through a link of the container's."""
    protected, sent = tmp_path / "protected", tmp_path / "sent"
    protected.mkdir()
    (sent / "b").mkdir(parents=True)
    (sent / "b/evil").write_text("x")
    (sent / "link").mkdir()
    (sent / "link/evil").write_text("x")
    engine.cli("create", "--name", "box", "--mount", mount.format(protected), "busybox", "true")
    links = tarfile.TarInfo("a/link")
    links.type, links.linkname = tarfile.SYMTYPE, "/a/b"
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(links)
    assert engine.request("PUT", "/containers/box/archive?path=/", archive.getvalue())[0] == 200
    for name in ("b", "link"):
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            tar.add(sent / name / "evil", f"a/{name}/evil")
        status, answer = engine.request("PUT", "/containers/box/archive?path=/", archive.getvalue())
        assert (status, b"read-only" in answer) == (500, True), answer
    assert os.listdir(protected) == []
    assert (
        engine.out("run", "--rm", "-v", "vol:/vol", "busybox", "sh", "-c", "find /evil /vol -type f 2>/dev/null; true")
        == ""
    )


def test_names_that_are_not_utf8_are_readable(engine: Engine) -> None:
    """And Go's JSON replaces the same bytes."""
    script = "touch \"/$(printf 'a\\377')\"; ln -s \"$(printf '\\377')\" /link"
    engine.cli("run", "--name", "box", "busybox", "sh", "-c", script)
    assert set(engine.out("diff", "box").splitlines()) == {"A /a\ufffd", "A /link"}
    assert engine.request("HEAD", "/containers/box/archive?path=/link")[0] == 200


def test_diff_shows_what_changed(engine: Engine) -> None:
    engine.cli(
        "run", "--name", "box", "busybox", "sh", "-c", "echo x > /new; rm /etc/group; echo >> /etc/passwd; mkdir /d"
    )
    assert set(engine.out("diff", "box").splitlines()) == {"A /new", "C /etc", "D /etc/group", "C /etc/passwd", "A /d"}
    engine.cli("create", "--name", "clean", "busybox")
    assert engine.out("diff", "clean") == ""


def test_export_is_the_root_without_volumes(engine: Engine) -> None:
    """And `import` creates an image from it again."""
    engine.cli("run", "--name", "box", "-v", "vol:/vol", "busybox", "sh", "-c", "echo mine > /mine; echo x > /vol/x")
    archive = subprocess.run(
        [tool("docker"), "export", "box"], env=engine.environment, capture_output=True, check=True
    ).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        names = {member.name.rstrip("/").removeprefix("./") for member in tar}
    assert {"mine", "bin/busybox", "etc/passwd", "vol"} <= names
    assert "vol/x" not in names
    imported = subprocess.run(
        [tool("docker"), "import", "-c", "CMD cat /mine", "-", "again:v1"], env=engine.environment, input=archive,
        capture_output=True, check=True,
    ).stdout  # fmt: skip
    assert imported.startswith(b"sha256:")
    assert engine.out("run", "--rm", "again:v1") == "mine"
    engine.cli("rmi", "again:v1")


def test_volume_commands(engine: Engine) -> None:
    """Create, ls, inspect, prune."""
    assert engine.out("volume", "create", "--label", "a=b", "mine") == "mine"
    inspected = json.loads(engine.out("volume", "inspect", "mine"))[0]
    assert (inspected["Driver"], inspected["Scope"], inspected["Labels"]) == ("local", "local", {"a": "b"})
    assert len(engine.out("volume", "create")) == 64
    assert engine.out("volume", "ls", "-q", "--filter", "label=a") == "mine"
    assert "includes invalid characters" in engine.cli("volume", "create", "b@d", check=False).stderr
    assert "Total reclaimed space" in engine.out("volume", "prune", "-a", "-f")
    assert engine.out("volume", "ls", "-q") == ""


def test_a_copy_of_the_root_has_empty_proc_sys_and_dev(engine: Engine, tmp_path: Path) -> None:
    """A copy of a running container's root has empty /proc, /sys and /dev; their files can be copied by
    name."""
    engine.cli("run", "-d", "--name", "box", "-v", "data:/data", "busybox", "sh", "-c", "echo x > /data/x; sleep 1000")
    engine.wait_for(lambda: engine.cli("exec", "box", "test", "-e", "/data/x", check=False).returncode == 0)
    engine.cli("cp", "box:/", str(tmp_path / "all"))
    assert (tmp_path / "all" / "data" / "x").read_text() == "x\n"
    assert (tmp_path / "all" / "etc" / "hostname").exists()
    for folder in ("proc", "sys", "dev"):
        assert list((tmp_path / "all" / folder).iterdir()) == [], folder
    status, archive = engine.request("GET", "/containers/box/archive?path=/dev/null")
    assert (status, tarfile.TarFile(fileobj=io.BytesIO(archive)).getmembers()[0].ischr()) == (200, True)


def test_cp_gives_files_to_the_containers_user(engine: Engine, tmp_path: Path) -> None:
    """`cp -a` requests the container's user as the owner. Without a name before the colon this is root."""
    (tmp_path / "file").write_text("x")
    for user, owner in ((":7777", "0:7777"), ("1000", "1000:0"), ("1000:8", "1000:8")):
        container = engine.out("create", "--user", user, "busybox", "stat", "-c", "%u:%g", "/tmp/file")
        engine.cli("cp", "-a", str(tmp_path / "file"), f"{container}:/tmp/file")
        assert engine.out("start", "-a", container) == owner
        engine.cli("rm", container)


def test_exporting_a_running_container_mounts_no_second_overlay(engine: Engine, tmp_path: Path) -> None:
    """A second overlay on the layers to which the container writes would cause a kernel warning."""
    script = "echo new > /new; sleep 1000"
    container = engine.out("run", "-d", "-v", "/inner", "--tmpfs", "/scratch", "busybox", "sh", "-c", script)
    engine.wait_for(lambda: "A /new" in engine.out("diff", container))

    def exports_without_a_warning() -> bool:
        mark = f"before-{container}"
        Path("/dev/kmsg").write_text(mark)
        engine.cli("export", "-o", str(tmp_path / "root.tar"), container)
        kernel_log = subprocess.run(["dmesg"], capture_output=True, text=True, check=True).stdout.rpartition(mark)[2]
        return not any("overlayfs" in line and "in-use" in line for line in kernel_log.splitlines())

    # The whole machine shares the kernel's log. A warning that the export causes would come each time.
    assert any(exports_without_a_warning() for _ in range(5))
    engine.cli("rm", "-f", "-v", container)
    with tarfile.open(tmp_path / "root.tar") as archive:
        names = archive.getnames()
    assert {"new", "inner", "scratch", "bin/busybox"} <= set(names)
    assert not [name for name in names if name.startswith(("proc/", "dev/pts/", "sys/"))]


def test_a_copy_before_the_first_start_creates_the_source_of_a_bind(engine: Engine, tmp_path: Path) -> None:
    """Compose copies `configs` into a new container, whose folders need not exist yet."""
    (tmp_path / "config").write_text("content")
    container = engine.out("create", "-v", f"{tmp_path}/new/folder:/x", "busybox", "cat", "/config")
    engine.cli("cp", str(tmp_path / "config"), f"{container}:/")
    assert (tmp_path / "new/folder").is_dir()
    assert engine.out("start", "--attach", container) == "content"


def test_an_anonymous_volume_can_be_read_only(engine: Engine) -> None:
    done = engine.cli("run", "--rm", "--mount=type=volume,target=/m,readonly", "busybox", "touch", "/m/f", check=False)
    assert "Read-only file system" in done.stderr


def test_a_copy_gets_the_containers_user_also_without_a_passwd_file(engine: Engine, tmp_path: Path) -> None:
    engine.cli("run", "--name", "stripped", "busybox", "rm", "/etc/passwd", "/etc/group")
    image = engine.out("commit", "stripped")
    (tmp_path / "note").write_text("")
    numbered, named = (
        engine.out("create", "--user", user, image, "stat", "-c", "%u:%g", "/note") for user in ("65534", "nobody")
    )
    engine.cli("cp", "--archive", str(tmp_path / "note"), f"{numbered}:/")
    assert engine.out("start", "--attach", numbered) == "65534:0"
    refused = engine.cli("cp", "--archive", str(tmp_path / "note"), f"{named}:/", check=False)
    assert "unable to find user nobody" in refused.stderr
