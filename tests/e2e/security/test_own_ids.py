"""`idmap` and `userns=auto`: the owners on both sides, and what a hostile container cannot do with them."""

import io
import json
import os
import stat
import struct
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.clients.compose import install_plugin
from tests.support.clients.in_container import HOST_PROGRAMS
from tests.support.engine import Engine, running_engine
from tests.support.guides import Guide, config_flag
from tests.support.images import busybox_layer, image_of
from tests.support.security.own_ids import BASE, OWN, refusal, shell
from tests.support.security.user_namespaces import copy_of_etc
from tests.support.upgrade import one_service

pytestmark = pytest.mark.root
SIZE = 65536
ALL_RIGHTS = ("--cap-add", "ALL", "--security-opt", "seccomp=unconfined", "--security-opt", "apparmor=unconfined")
with_and_without_range = pytest.mark.parametrize("userns", [OWN, ()], ids=["own range", "host's ids"])


@pytest.fixture(scope="module")
def etc(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return copy_of_etc(tmp_path_factory.mktemp("etc") / "etc")


@pytest.fixture(scope="module")
def module_engine(etc: Path) -> Iterator[Engine]:
    with running_engine("--add-runtime", "other=/bin/false", etc=etc) as engine:
        yield engine


@pytest.fixture
def restartable(etc: Path, tmp_path: Path) -> Iterator[Engine]:
    """An engine for one test. After a restart it has another mount namespace than its supervisor, because of `etc`."""
    with running_engine(config_flag(tmp_path / "config"), etc=etc) as engine:
        yield engine


@pytest.fixture(autouse=True)
def _pool(module_engine: Engine) -> None:
    set_pool(module_engine, 100)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A private folder of user 1000 and group 1001."""
    folder = tmp_path / "project"
    folder.mkdir(0o700)
    os.chown(folder, 1000, 1001)
    return folder


def set_pool(engine: Engine, ranges: int, first_id: int = BASE) -> None:
    for name in ("subuid", "subgid"):
        (engine.covers["/etc"] / name).write_text(f"ishmael:{first_id}:{ranges * SIZE}\n" if ranges else "")


def sleeper(engine: Engine, name: str, *options: str) -> int:
    """Start a container, and return its user on the host."""
    engine.cli("run", "-d", "--name", name, *options, "busybox", "sleep", "1000")
    return host_user(engine, name)


def host_user(engine: Engine, name: str) -> int:
    return os.stat(f"/proc/{engine.json(f'/containers/{name}/json')['State']['Pid']}").st_uid


def owner(path: Path) -> tuple[int, int]:
    return path.lstat().st_uid, path.lstat().st_gid


def copy_in(engine: Engine, container: str, folder: str, name: str = "copied") -> int:
    """Extract a folder and a file of user 12 and group 13, and return the status of the response."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for path, kind in ((name, tarfile.DIRTYPE), (f"{name}/file", tarfile.REGTYPE)):
            member = tarfile.TarInfo(path)
            member.uid, member.gid, member.type, member.mode = 12, 13, kind, 0o755
            tar.addfile(member)
    return engine.request("PUT", f"/containers/{container}/archive?path={folder}", archive.getvalue())[0]


def owners_in(engine: Engine, route: str) -> dict[str, tuple[int, int]]:
    status, body = engine.request("GET", route)
    assert status == 200, body
    with tarfile.open(fileobj=io.BytesIO(body)) as tar:
        return {member.name: (member.uid, member.gid) for member in tar}


def load_hostile(engine: Engine, *entries: tuple[str, bytes, str]) -> str:
    """Load busybox with more entries of root, each as (path, type, target of a link). Files are setuid."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        for path, kind, target in entries:
            member = tarfile.TarInfo(path)
            member.type, member.linkname, member.mode = kind, target, 0o4755
            tar.addfile(member)
    image = image_of(busybox_layer(), layer.getvalue(), Cmd=["true"], Env=["PATH=/bin"])
    assert engine.request("POST", "/images/load", image.docker_archive("hostile:latest"))[0] == 200
    return "hostile"


@contextmanager
def mounted(engine: Engine, kind: str, folder: Path) -> Iterator[Path]:
    """Mount a new file system in the engine's mount namespace, and yield its path as this process reaches it."""
    assert engine.process is not None
    enter = ("nsenter", "--mount", f"--target={engine.process.pid}")
    folder.mkdir()
    subprocess.run([*enter, "mount", "-t", kind, "-o", "mode=755", kind, folder], check=True)
    try:
        yield Path(f"/proc/{engine.process.pid}/root{folder}")
    finally:
        subprocess.run([*enter, "umount", "--lazy", folder], check=True)


def test_the_guide(restartable: Engine, etc: Path, tmp_path: Path) -> None:
    """Through the real CLI and a Compose file."""
    engine = restartable
    install_plugin(engine)
    set_pool(engine, 0)
    assert "add a line such as ishmael:" in refusal(engine, "create", *OWN, "busybox")
    with Guide("guides/ids.md", tmp_path, {"/etc/sub": f"{etc}/sub"}) as guide:
        guide.run(engine)
    assert "name=userns" in engine.json("/info")["SecurityOptions"]
    assert "--userns=host exempts" in refusal(engine, "create", "--network=host", "busybox")
    assert "add --security-opt idmap=/db" in engine.cli("create", "-v", f"{tmp_path}/db:/db", "busybox").stderr
    assert int(shell(engine, "cat /proc/self/uid_map", "--privileged")[1]) >= 1_900_000_000
    assert shell(engine, "cat /proc/self/uid_map", "--userns=host", "--privileged")[1] == "0"


# -- a range of its own


@pytest.mark.current_cli
def test_a_container_with_its_own_id_range_supports_all_usual_features(engine: Engine) -> None:
    """Its files, a terminal, an init, names, health checks and execs."""
    engine.cli("network", "create", "sea")
    mounts = ("-v", "etc:/etc", "--tmpfs", "/scratch", "--mount", "type=image,src=busybox,dst=/image")
    health = (
        "--health-cmd",
        "test $(id -u) = 0 && ! grep -q ' 4294967295' /proc/self/uid_map",
        "--health-interval=50ms",
    )
    first_id = sleeper(engine, "web", *OWN, *mounts, *health, "--init", "-t", "--network", "sea")
    files = "/ /bin/busybox /etc/passwd /etc/hosts /etc/resolv.conf /scratch /image/bin /dev/null /dev/shm /dev/console"
    script = f"cat /proc/self/?id_map; stat -c %u:%g {files} | cut -d: -f1 | uniq; echo >> /etc/hosts"
    assert engine.out("exec", "web", "sh", "-c", script).split() == [*["0", str(first_id), str(SIZE)] * 2, "0"]
    assert engine.out("exec", "-t", "-u", "nobody", "web", "id", "-u").strip() == "65534"
    assert shell(engine, "ping -qc1 web > /dev/null && echo reached", *OWN, "--network", "sea") == ["reached"]
    assert shell(engine, "stat -c %u /etc/hosts; ls /sys/class/net", "--network=container:web") == ["0", "eth0", "lo"]
    engine.wait_for(lambda: engine.json("/containers/web/json")["State"]["Health"]["Status"] == "healthy")


def test_no_id_of_a_range_reaches_the_data_root_or_an_archive(engine: Engine) -> None:
    """Layers are shared; diff, cp, export and commit have the container's ids; so have volumes."""
    layers = set(os.listdir(engine.data_root / "layers"))
    sleeper(engine, "maker", *OWN, "-v", "data:/data")
    engine.cli("exec", "maker", "sh", "-c", "umask 077; echo x | tee /made /data/made; chown 3:4 /made /data/made")
    assert set(os.listdir(engine.data_root / "layers")) == layers
    for name in ("running", "stopped"):
        for folder in ("/tmp", "/data"):
            assert copy_in(engine, "maker", folder, name) == 200
            assert owners_in(engine, f"/containers/maker/archive?path={folder}/{name}/file") == {"file": (12, 13)}
        exported = owners_in(engine, "/containers/maker/export")
        assert (exported["made"], exported["bin/busybox"]) == ((3, 4), (0, 0))
        assert "A /made" in engine.out("diff", "maker")
        engine.cli("stop", "-t0", "maker")
    engine.cli("commit", "maker", "made")
    for userns in (OWN, ()):
        command = ("stat", "-c", "%u:%g", "/made", "/data/made", "/tmp/running/file", "/data/stopped/file")
        assert engine.out("run", "--rm", *userns, "-v", "data:/data", "made", *command).split() == [
            "3:4", "3:4", "12:13", "12:13",
        ]  # fmt: skip
    engine.cli("rmi", "made")
    assert max(max(owner(path)) for path in engine.data_root.glob("[rvc]*/*/**/*")) < SIZE


def test_an_id_range_stays_allocated_until_the_container_is_removed(restartable: Engine) -> None:
    """Over restarts and a crash of the engine. Without a free range, nothing is created or started."""
    engine = restartable
    set_pool(engine, 2)
    first_id = sleeper(engine, "first", *OWN)
    engine.cli("exec", "first", "sh", "-c", "umask 077; echo mine > /note")
    engine.cli("create", "--name", "second", *OWN, "busybox")
    engine.kill()
    engine.start()
    assert engine.out("exec", "first", "cat", "/proc/self/uid_map").split()[1] == str(first_id)
    assert "all id ranges are in use (2 of 2)" in refusal(engine, "create", "--name", "third", *OWN, "busybox")
    engine.cli("restart", "-t0", "first")
    assert host_user(engine, "first") == first_id
    engine.cli("rm", "-f", "first")
    assert sleeper(engine, "third", *OWN) == first_id

    engine.post("/undo/restore")
    assert "all id ranges are in use" in refusal(engine, "start", "first")
    engine.cli("rm", "second")
    engine.cli("start", "first")
    assert abs(host_user(engine, "first") - first_id) == SIZE
    set_pool(engine, 1, first_id=3_000_000_000)
    engine.cli("restart", "-t0", "first")
    assert host_user(engine, "first") == 3_000_000_000
    assert engine.out("exec", "first", "sh", "-c", "stat -c %u /note; cat /note").split() == ["0", "mine"]
    assert engine.out("exec", "-t", "first", "sh", "-c", "stat -c %u:%g $(tty)").strip() == "0:0"
    assert "the ids from 3000000000 leased to container" in engine.replay("log", "--all").stdout


def test_a_rollback_gives_a_container_a_range_again(engine: Engine) -> None:
    """And it can read the private files of its volume."""
    one_service.up(engine, "app", *OWN, "-v", "data:/data", "--stop-timeout=0", "busybox", "sleep", "1000")
    earlier_id = host_user(engine, "app")
    engine.cli("exec", "app", "sh", "-c", "umask 077; echo mine > /data/note")
    one_service.upgrade(engine, "app", "--stop-timeout=0", "busybox", "sleep", "1000")
    assert host_user(engine, "app") == 0
    engine.post("/upgrades/app/rollback")
    assert BASE <= host_user(engine, "app") != earlier_id
    assert engine.out("exec", "app", "cat", "/data/note") == "mine"


def test_one_range_cannot_reach_the_files_of_another_or_of_the_host(engine: Engine, tmp_path: Path) -> None:
    """With every capability, and even if the data root and the host's /proc are mounted."""
    shared = tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o1777)
    (shared / "hosts").touch(0o600)
    victim_id = sleeper(engine, "victim", *OWN, "-v", f"{shared}:/shared", "-v", "private:/private")
    engine.cli("exec", "victim", "sh", "-c", "umask 077; echo secret | tee /note /private/note /shared/note")
    assert owner(shared / "note") == (victim_id, victim_id)
    victim = engine.json("/containers/victim/json")
    targets = (
        f"/shared/note /shared/hosts /host/{victim['State']['Pid']}/root/note /host/{victim['State']['Pid']}/environ "
        f"/data/volumes/private/_data/note /data/rootfs/{victim['Id']}/upper/note"
    )
    script = f"""
        for file in {targets}; do
            chown 0 $file && echo owned; chmod 666 $file && echo changed
            cat $file && echo read
        done
        chown {victim_id} /bin/busybox && echo given
        umount /shared && echo unmounted; mknod /tmp/disk b 254 0 && echo device; echo end
    """
    mounts = ("-v", f"{shared}:/shared", "-v", f"{engine.data_root}:/data", "-v", "/proc:/host")
    assert shell(engine, script, *OWN, *ALL_RIGHTS, *mounts) == ["end"]


def test_mounts_are_locked(engine: Engine, tmp_path: Path) -> None:
    """Even for a privileged exec. A container with the capability can still manage its namespaces."""
    tmp_path.chmod(0o777)
    sleeper(engine, "job", *OWN, "--security-opt", "seccomp=unconfined", "-v", f"{tmp_path}:/host:ro")
    script = """
        mount -o remount,rw,bind /host && echo writable; umount /host && echo off; umount /proc/sys && echo off
        touch /host/x && echo written; mknod /tmp/disk b 254 0 && echo device; ls /proc/1/fd; id -G
    """
    assert engine.out("exec", "--privileged", "job", "sh", "-c", script).split() == ["0", "1", "2", "0"]
    assert shell(engine, "hostname new; hostname", *OWN, *ALL_RIGHTS) == ["new"]


def test_a_reused_id_range_gives_no_access_to_its_previous_holders_files(engine: Engine) -> None:
    """The files that undo keeps of its last holder, and that one's volume, are not the new holder's."""
    set_pool(engine, 1)
    sleeper(engine, "earlier", *OWN, "-v", "private:/private")
    engine.cli("exec", "earlier", "sh", "-c", "umask 077; echo secret | tee /note /private/note")
    upper = engine.json("/containers/earlier/json")["GraphDriver"]["Data"]["UpperDir"]
    engine.cli("rm", "-f", "earlier")
    mounts = ("-v", f"{upper}:/upper", "-v", f"{engine.data_root}/volumes/private/_data:/volume")
    script = "cat /proc/self/uid_map /upper/note /volume/note; stat -c %u /upper/note /volume/note"
    assert shell(engine, script, *OWN, *ALL_RIGHTS, *mounts) == ["0", str(BASE), str(SIZE), "65534", "65534"]


def test_a_link_does_not_let_docker_cp_do_more_than_the_container(engine: Engine, tmp_path: Path) -> None:
    """A CI job that leaves its artifacts as a link into a bind that it cannot read or write."""
    (tmp_path / "private").mkdir(0o700)
    (tmp_path / "private" / "key").touch()
    tmp_path.chmod(0o755)
    engine.cli("run", "--name", "job", *OWN, "-v", f"{tmp_path}:/host", "busybox", "ln", "-s", "/host/private", "/out")
    assert engine.request("GET", "/containers/job/archive?path=/out/key")[0] != 200
    assert copy_in(engine, "job", "/out") != 200
    assert os.listdir(tmp_path / "private") == ["key"]


def test_docker_cp_does_not_act_as_root_where_owners_cannot_be_mapped(engine: Engine, tmp_path: Path) -> None:
    """A ramfs stands in for NFS. The other files of the stopped container can still be copied."""
    with mounted(engine, "ramfs", tmp_path / "share") as share:
        (share / "private").mkdir(0o700)
        (share / "private" / "key").touch()
        options = (*OWN, "-v", f"{tmp_path}/share:/host", "-v", f"{tmp_path}/share/private/key:/key")
        engine.cli("run", "--name", "job", *options, "busybox", "ln", "-s", "/host/private", "/out")
        assert engine.request("GET", "/containers/job/archive?path=/out/key")[0] != 200
        assert copy_in(engine, "job", "/out") != 200
        assert copy_in(engine, "job", "/", "host/private/planted") != 200
        assert os.listdir(share / "private") == ["key"]
        for path in ("/host", "/key"):
            assert "only while the container runs" in refusal(engine, "cp", f"job:{path}", str(tmp_path / "copy"))
        assert copy_in(engine, "job", "/tmp") == 200


@pytest.mark.parametrize("mode", ["rw", "idmap"])
def test_an_image_cannot_make_the_start_create_files_of_the_host(engine: Engine, project: Path, mode: str) -> None:
    """A working directory or a mount point, also behind a link, in a folder that is closed to the container."""
    project.chmod(0o755)
    closed, public = project / "closed", project / "public"
    for folder, permissions in ((closed, 0o755), (public, 0o777)):
        folder.mkdir()
        folder.chmod(permissions)
        os.chown(folder, 2000, 2000)
    run = ("run", "--rm", *OWN, "-v", f"{project}:/host:{mode}")
    for arguments in (
        ("-w", "/host/closed/work", "busybox", "true"),
        ("-u", "999", "-v", "/host/closed/volume", "busybox", "true"),
        ("-v", "/dev/null:/etc/mine", load_hostile(engine, ("etc/mine", tarfile.SYMTYPE, "/host/closed/.profile"))),
    ):
        error = engine.cli(*run, *arguments, check=False).stderr
        assert os.listdir(closed) == []
        assert "permission denied" in error
    engine.cli(*run, "-w", "/host/public/work", "busybox", "true")


def test_an_image_cannot_move_its_devices_to_the_host(engine: Engine, project: Path) -> None:
    """The container itself may create no device."""
    error = engine.run_with_link("dev", "/src", *OWN, "-v", f"{project}:/src:idmap").stderr
    assert os.listdir(project) == []
    assert "symbolic link" in error


def test_an_image_cannot_fill_a_folder_of_the_host_through_a_volume(engine: Engine, tmp_path: Path) -> None:
    """An empty volume gets the image's files, with their owners, when the container is created."""
    image = load_hostile(engine, ("data", tarfile.DIRTYPE, ""), ("data/sh", tarfile.REGTYPE, ""))
    options = ("type=none", "o=bind", f"device={tmp_path}")
    engine.cli("volume", "create", *(f"--opt={option}" for option in options), "folder")
    new_volume = ",".join(("--mount=dst=/data", *(f"volume-opt={option}" for option in options)))
    for mount in ("--volume=folder:/data", new_volume):
        error = refusal(engine, "run", *OWN, mount, image)
        assert os.listdir(tmp_path) == []
        assert "is a folder on the host" in error


def test_no_user_of_the_host_can_run_a_setuid_program_of_a_volume(engine: Engine) -> None:
    """It belongs to root on disk, behind the data root's mode."""
    shell(engine, "cp /bin/busybox /data/sh; chmod 4755 /data/sh; chmod 777 /data", *OWN, "-v", "data:/data")
    program = Path(engine.json("/volumes/data")["Mountpoint"], "sh")
    assert program.stat().st_mode & stat.S_ISUID
    engine.root.chmod(0o755)
    with pytest.raises(PermissionError):
        subprocess.run([program, "-c", "true"], user=1000, group=1000, extra_groups=[], check=False)


# -- idmap


@with_and_without_range
@pytest.mark.parametrize("user", ["0:0", "999:998"])
def test_the_owner_of_a_folder_is_the_containers_user(
    engine: Engine, project: Path, userns: tuple[str, ...], user: str
) -> None:
    """For its programs, for mount points and the working directory, and for docker cp."""
    mounts = ("-v", f"{project}:/src:idmap", "-v", "/src/modules/cache", "-w", "/src/build")
    engine.cli("create", "--name", "job", *userns, "-u", user, *mounts, "busybox", "sleep", "1000")
    assert copy_in(engine, "job", "/src", "stopped") == 200
    seen = owners_in(engine, "/containers/job/archive?path=/src/stopped/file")
    assert "{}:{}".format(*seen["file"]) == user
    (project / "modules" / "cache").rmdir()
    engine.cli("start", "job")
    assert copy_in(engine, "job", "/src", "running") == 200
    assert copy_in(engine, "job", "/src/modules/cache") == 200
    script = "touch made; stat -c %u:%g /src /src/* made | uniq; stat -c %u:%g /src/modules/cache/copied"
    assert engine.out("exec", "job", "sh", "-c", script).split() == [user, "12:13"]
    assert {str(path.relative_to(project)): owner(path) for path in project.rglob("*")} == dict.fromkeys(
        "build build/made modules modules/cache running running/file stopped stopped/file".split(), (1000, 1001)
    )


@with_and_without_range
@pytest.mark.parametrize(("volumes", "data"), [({}, "/data"), ({"/data": {}}, "/data/below")])
def test_an_image_that_gives_its_data_to_its_own_user_leaves_the_owner_on_the_host(
    engine: Engine, project: Path, userns: tuple[str, ...], volumes: dict[str, object], data: str
) -> None:
    """The entrypoints of postgres, mysql and redis do this as root at each start."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        folder = tarfile.TarInfo("data")
        folder.uid, folder.gid, folder.type, folder.mode = 999, 998, tarfile.DIRTYPE, 0o700
        tar.addfile(folder)
    # Like theirs, this `chown` leaves root's group on what root has made.
    entrypoint = f"mkdir -pm 700 {data}/18 && chown -R 999 {data} && echo prepared && exec sleep 1000"
    config = {"Cmd": ["sh", "-c", entrypoint], "Env": ["PATH=/bin"], "Volumes": volumes}
    image = image_of(busybox_layer(), layer.getvalue(), compress="gzip", oci=False, **config)
    assert engine.request("POST", "/images/load", image.docker_archive("database:latest"))[0] == 200
    mount = ("-v", f"{project}:{data}:idmap")
    for name in ("first", "second"):
        engine.cli("create", "--name", name, *userns, *mount, "database")
        for run in (1, 2):
            engine.cli("restart", "-t", "0", name)
            engine.wait_for(lambda name=name, run=run: engine.out("logs", name).count("prepared") == run)
            engine.cli("exec", "-u", "999:998", name, "sh", "-c", f"echo row >> {data}/18/rows")
        engine.cli("kill", name)
        assert owners_in(engine, f"/containers/{name}/archive?path={data}/18/rows") == {"rows": (999, 998)}
    assert (project / "18" / "rows").read_text() == "row\n" * 4
    assert [owner(project / path) for path in (".", "18", "18/rows")] == [(1000, 1001), (1000, 65534), (1000, 1001)]
    assert engine.out("run", "--rm", "-u", "0", *userns, *mount, "database", "stat", "-c", "%u", data) == "0"


@with_and_without_range
@pytest.mark.parametrize("user", ["0:0", "999:998"])
def test_no_file_owned_by_root_can_be_created_through_a_mapped_folder(
    engine: Engine, project: Path, userns: tuple[str, ...], user: str
) -> None:
    """The container's root tries every id, and a setuid program of root that is there already."""
    (project / "old").write_text("old")
    (project / "old").chmod(0o4777)
    project.chmod(0o777)
    sleeper(engine, "attacker", *userns, *ALL_RIGHTS, "-u", user, "-v", f"{project}:/src:idmap")
    script = """
        cd /src; echo new > old; chmod 6777 old; touch $1-own; chmod 6755 $1-own
        for id in 0 999 1000 1001 65534; do
            cp /bin/true $1-$id; chown $id:$id $1-$id; chown :$id $1-$id; chmod 6755 $1-$id
        done
        for id in 0 1000; do chown $id:$id 999-own; done; true
    """
    for uid in ("999:998", "1000:1001", "0:0"):
        engine.cli("exec", "-u", uid, "attacker", "sh", "-c", script, "sh", uid.partition(":")[0])
    planted = [path for path in project.iterdir() if path.name != "old"]
    assert planted
    assert [path.name for path in planted if 0 in owner(path)] == []
    assert (project / "old").read_text() == "old"


@with_and_without_range
def test_file_capabilities_of_a_mapped_folder_do_not_hold_on_the_host(
    engine: Engine, project: Path, userns: tuple[str, ...]
) -> None:
    """The kernel ties them to the owner's user namespaces. The host's Python stands in for setcap."""
    cap_setuid = struct.pack("<5I", 0x02000001, 1 << 7, 0, 0, 0)
    program = f"import os; open('/src/tool', 'w'); os.setxattr('/src/tool', 'security.capability', {cap_setuid!r})"
    options = (*userns, *HOST_PROGRAMS, "-v", f"{project}:/src:idmap")
    engine.cli("run", "--rm", *options, "busybox", "/usr/bin/python3", "-Sc", program)
    version, *_, root_id = struct.unpack("<6I", os.getxattr(project / "tool", "security.capability"))
    assert (version >> 24, root_id) == (3, 1000)


def test_a_mapped_folder_can_be_given_away_only_with_the_capability_chown(engine: Engine, project: Path) -> None:
    """The guide says so."""
    options = (*OWN, "-v", f"{project}:/src:idmap")
    shell(engine, "chown 5:5 /src", *options, "--cap-drop", "CHOWN")
    assert owner(project) == (1000, 1001)
    shell(engine, "chown 5:5 /src", *options)
    assert [(number >= BASE, (number - BASE) % SIZE) for number in owner(project)] == [(True, 5)] * 2


def test_a_folder_of_root_is_mapped_only_for_reading(engine: Engine, project: Path) -> None:
    """And the container cannot make it writable."""
    for ids in ((1000, 0), (0, 1000), (0, 0)):
        os.chown(project, *ids)
        assert "setuid programs of root" in refusal(engine, "run", *OWN, "-v", f"{project}:/src:idmap", "busybox")
    assert "setuid programs of root" in refusal(engine, "run", "-u", "999", "-v", f"{project}:/src:idmap", "busybox")
    assert shell(engine, "stat -c %u /src", "-v", f"{project}:/src:idmap") == ["0"]
    script = "ls /src && stat -c %u /src; mount -o remount,rw,bind /src; touch /src/x"
    assert shell(engine, script, *OWN, *ALL_RIGHTS, "-v", f"{project}:/src:ro,idmap") == ["0"]
    assert os.listdir(project) == []


@pytest.mark.native_runtime("idmap")
def test_no_mount_below_a_mapped_folder_of_root_is_writable(engine: Engine, tmp_path: Path) -> None:
    """Before API 1.44, and on request, a read-only bind leaves the mounts below it writable."""
    with mounted(engine, "tmpfs", tmp_path / "below") as below:
        host = {"SecurityOpt": ["userns=auto"], "Binds": [f"{tmp_path}:/src:ro,idmap"]}
        body = {"Image": "busybox", "Cmd": ["touch", "/src/below/planted"], "HostConfig": host}
        assert engine.request("POST", "/v1.43/containers/create?name=old", body)[0] == 201
        old = engine.cli("start", "--attach", "old", check=False)
        mount = f"--mount=type=bind,src={tmp_path},dst=/src,ro,bind-recursive=writable"
        new = engine.cli("run", *OWN, "--security-opt=idmap=/src", mount, "busybox", *body["Cmd"], check=False)
        assert os.listdir(below) == []
        assert "Read-only file system" in old.stderr
        assert "setuid programs of root" in new.stderr


def test_a_socket_of_root_is_usable_only_if_it_is_mapped(engine: Engine) -> None:
    """Read-only, so the container cannot open it to others."""
    connect = "/usr/bin/python3 -Sc \"import _socket as s; s.socket(s.AF_UNIX).connect('$path')\""
    script = f"for path in /plain /mapped; do {connect} && echo $path; chmod 666 $path; done"
    mode = engine.socket.stat().st_mode
    mounts = ("-v", f"{engine.socket}:/plain", "-v", f"{engine.socket}:/mapped:ro,idmap")
    assert shell(engine, script, *OWN, *HOST_PROGRAMS, *mounts) == ["/mapped"]
    assert engine.socket.stat().st_mode == mode


def test_a_source_that_is_replaced_by_a_link_is_refused(engine: Engine, project: Path, tmp_path: Path) -> None:
    """The link would give the container the rights of whoever owns its target."""
    (project / "cache").mkdir()
    os.chown(project / "cache", 1000, 1001)
    mounts = ("-v", f"{project}:/src:idmap", "-v", f"{project}/cache:/cache:ro,idmap")
    engine.cli(
        "run", "--name", "job", *OWN, *mounts, "busybox", "sh", "-c", f"rmdir /src/cache; ln -s {tmp_path} /src/cache"
    )
    assert f"cache is now a link to {tmp_path}" in refusal(engine, "start", "job")
    assert engine.request("GET", "/containers/job/archive?path=/cache")[0] != 200


# -- refusals


@pytest.mark.parametrize(
    ("host", "message"),
    [
        ({"Privileged": True, "CgroupnsMode": "host"}, "the host's cgroup namespace"),
        ({"UsernsMode": "host"}, "userns=auto and the host's user namespace"),
        ({"UsernsMode": "auto"}, "use the security option userns=auto"),
        ({"NetworkMode": "host"}, "the host's network namespace"),
        ({"PidMode": "host"}, "the host's PID namespace"),
        ({"IpcMode": "host"}, "the host's IPC namespace"),
        ({"Runtime": "other"}, "userns=auto and the runtime other"),
        ({"Binds": ["/mnt:/mnt:rshared"]}, "the shared propagation of /mnt"),
        ({"SecurityOpt": ["userns=auto", "writable-cgroups=true"]}, "writable cgroups"),
        ({"SecurityOpt": ["userns=keep-id"]}, "invalid --security-opt"),
        ({"SecurityOpt": ["idmap=/src"]}, "no bind mount has this target"),
        ({"SecurityOpt": [], "Runtime": "other", "Binds": ["/mnt:/src:idmap"]}, "idmap and the runtime other"),
        ({"Binds": ["volume:/src:idmap"]}, "a volume does not need it"),
        ({"Binds": ["/no/such/folder:/src:idmap"]}, "bind source path does not exist"),
        ({"VolumesFrom": ["any:idmap"]}, "invalid mode: idmap"),
    ],
)
def test_create_refuses_options_that_cannot_be_enforced(engine: Engine, host: dict[str, object], message: str) -> None:
    """With the reason."""
    body = {"Image": "busybox", "HostConfig": {"SecurityOpt": ["userns=auto"], **host}}
    status, answer = engine.request("POST", "/containers/create", body)
    assert status == 400
    assert message in json.loads(answer)["message"]


def test_start_refuses_options_that_cannot_be_enforced(engine: Engine, tmp_path: Path) -> None:
    """Shared namespaces, volumes outside the data root, ids outside the range, other file systems."""
    sleeper(engine, "own", *OWN, "--ipc", "shareable")
    engine.cli("volume", "create", "-o", "type=none", "-o", "o=bind", "-o", f"device={tmp_path}", "folder")
    engine.cli("volume", "create", "-o", "type=btrfs", "-o", "o=subvol=home", "-o", "device=/dev/sda1", "disk")
    engine.cli("volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs", "memory")
    engine.cli("run", *OWN, "-v", "memory:/data", "busybox", "touch", "/data/file")
    for options, message in (
        ((*OWN, "--network", "container:own"), "the network namespace of another container"),
        (("--pid", "container:own"), "its PID namespace cannot be shared"),
        (("--ipc", "container:own"), "its IPC namespace cannot be shared"),
        ((*OWN, "-v", "folder:/data"), "the volume folder, which is a folder on the host"),
        ((*OWN, "-v", "disk:/data:nocopy"), "the volume disk, which is on a device or a share"),
        ((*OWN, "-u", "70000"), "only the ids up to 65535"),
        (("-v", "/sys/kernel:/src:ro,idmap"), "does not support id-mapped mounts"),
    ):
        assert message in refusal(engine, "run", *options, "busybox", "true")
