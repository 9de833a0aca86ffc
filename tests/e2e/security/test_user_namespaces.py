"""userns-remap: the root of a container is another user of the host, and cannot access the host's files."""

import io
import json
import os
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.builds.classic import write
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine, running_engine
from tests.support.images import add
from tests.support.security.user_namespaces import BASE, OWNER, copy_of_etc

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    mappings = f"nobody:{BASE}:65536\n"
    etc = copy_of_etc(tmp_path_factory.mktemp("etc") / "etc", subuid=mappings, subgid=f"nogroup:{BASE}:65536\n")
    with running_engine("--userns-remap", "nobody:nogroup", etc=etc, owner=OWNER) as engine:
        yield engine


def status(engine: Engine, container: str) -> dict[str, str]:
    pid = engine.out("inspect", "-f", "{{.State.Pid}}", container)
    text = Path(f"/proc/{pid}/status").read_text()
    return {name: value.strip() for name, _, value in (line.partition(":") for line in text.splitlines())}


def test_root_in_the_container_is_an_unprivileged_user_on_the_host(engine: Engine) -> None:
    """This shows in uid_map, on the host, in the roots and in info; each container has its own namespace."""
    assert "name=userns" in engine.json("/info")["SecurityOptions"]
    assert engine.json("/info")["DockerRootDir"] == str(engine.root / "data" / OWNER)
    maps = engine.out("run", "--rm", "busybox", "sh", "-c", "cat /proc/self/uid_map /proc/self/gid_map; id -u; id -g")
    assert maps.split() == ["0", str(BASE), "65536"] * 2 + ["0", "0"]
    for name in ("one", "two"):
        engine.cli("run", "-d", "--name", name, "busybox", "sleep", "1000")
    fields = status(engine, "one")
    assert fields["Uid"].split() == fields["Gid"].split() == [str(BASE)] * 4
    assert (fields["CapEff"], fields["Seccomp"]) == ("00000000a80425fb", "2")
    first, two = (engine.out("exec", name, "readlink", "/proc/self/ns/user") for name in ("one", "two"))
    assert len({first, two, os.readlink("/proc/self/ns/user")}) == 3
    assert engine.out("exec", "one", "cat", "/proc/self/uid_map").split() == ["0", str(BASE), "65536"]


def test_files_belong_to_the_containers_root(engine: Engine) -> None:
    """The image's files, generated ones, tmpfs, and volumes filled from the image. On disk the image's owners
    do not change, and volumes belong to the mapped user."""
    script = (
        "stat -c '%u' / /bin /etc/passwd /etc/hosts /etc/resolv.conf /etc/hostname /vol /vol/passwd /scratch"
        " /dev /dev/null /dev/shm /proc/self/status; echo 1.2.3.4 more >> /etc/hosts && chown 5:6 /vol/passwd"
        " && echo done"
    )
    options = ("--name", "files", "-v", "filled:/vol", "-v", "etc:/etc", "--tmpfs", "/scratch:uid=7")
    engine.cli("volume", "create", "filled")
    engine.cli("run", "--rm", "-v", "filled:/vol", "busybox", "cp", "/etc/passwd", "/vol/passwd")
    output = engine.out("run", *options, "busybox", "sh", "-c", script).split()
    assert output == ["0"] * 8 + ["7"] + ["0"] * 4 + ["done"]
    mountpoint = {name: Path(engine.json(f"/volumes/{name}")["Mountpoint"]) for name in ("filled", "etc")}
    assert (mountpoint["filled"].stat().st_uid, (mountpoint["filled"] / "passwd").stat().st_uid) == (BASE, BASE + 5)
    assert (mountpoint["filled"] / "passwd").stat().st_gid == BASE + 6
    assert (mountpoint["etc"] / "passwd").stat().st_uid == BASE
    layers = json.loads(engine.out("inspect", "-f", "{{json .GraphDriver.Data}}", "files"))
    assert all(os.stat(path).st_uid == 0 for path in [layers["UpperDir"], *layers["LowerDir"].split(":")])
    assert engine.out("diff", "files").split() == ["A", "/scratch", "A", "/vol"]


@pytest.mark.native_runtime("user namespaces")
def test_files_of_the_hosts_root_are_inaccessible_to_the_containers_root(engine: Engine, tmp_path: Path) -> None:
    """A bind keeps the host's owners. The container's root cannot read files that only the host's root may
    read."""
    (tmp_path / "secret").write_text("of the host")
    (tmp_path / "secret").chmod(0o600)
    tmp_path.chmod(0o755)
    script = "stat -c %u /host/secret; cat /host/secret; touch /host/new; chown 0 /host/secret"
    done = engine.cli("run", "--rm", "-v", f"{tmp_path}:/host", "busybox", "sh", "-c", script, check=False)
    assert done.stdout == "65534\n"
    assert done.stderr.count("Permission denied") + done.stderr.count("not permitted") == 3


def test_the_owner_of_a_bind_can_be_mapped(engine: Engine, tmp_path: Path) -> None:
    """`idmap` also works with userns-remap."""
    os.chown(tmp_path, 1000, 1001)
    engine.cli("run", "--rm", "-u", "5:6", "-v", f"{tmp_path}:/src:idmap", "busybox", "touch", "/src/new")
    assert ((tmp_path / "new").stat().st_uid, (tmp_path / "new").stat().st_gid) == (1000, 1001)


def test_a_remapped_container_is_root_in_its_own_namespaces(engine: Engine) -> None:
    """It can change its own network, hostname and sysctls; terminals, devices and limits work as usual."""
    can = ("--cap-add", "NET_ADMIN", "--cap-add", "SYS_ADMIN", "--security-opt", "seccomp=unconfined")
    script = "ip addr add 10.9.9.9/32 dev lo && ip link set eth0 mtu 1400 && hostname new && hostname"
    assert engine.out("run", "--rm", *can, "busybox", "sh", "-c", script) == "new"
    options = ("--sysctl", "net.ipv4.ip_forward=0", "--sysctl", "kernel.msgmax=1234", "--memory", "64m", "--read-only")
    script = "cat /proc/sys/net/ipv4/ip_forward /proc/sys/kernel/msgmax; touch /x; echo x > /dev/null"
    script += "; head -c 1 /dev/zero | wc -c"
    done = engine.cli("run", "--rm", *options, "busybox", "sh", "-c", script)
    assert done.stdout.split() == ["0", "1234", "1"]
    assert "Read-only file system" in done.stderr
    assert engine.out("run", "--rm", "-t", "busybox", "sh", "-c", "tty; stat -c %u $(tty) /dev/console").split() == [
        "/dev/pts/0", "0", "0",
    ]  # fmt: skip
    assert (
        engine.out("run", "--rm", "-u", "nobody", "busybox", "sh", "-c", "echo to the pipe > /dev/stdout")
        == "to the pipe"
    )
    assert (
        engine.out("run", "--rm", "--device", "/dev/null:/dev/void", "busybox", "sh", "-c", "echo > /dev/void; echo x")
        == "x"
    )
    output = engine.out("run", "--rm", "--oom-score-adj", "500", "busybox", "cat", "/proc/self/oom_score_adj")
    assert output == "500"


def test_read_only_and_masked_mounts_cannot_be_changed_from_inside(engine: Engine, tmp_path: Path) -> None:
    """With all capabilities inside, a read-only bind stays read-only and a masked path masked."""
    tmp_path.chmod(0o777)
    can = ("--cap-add", "ALL", "--security-opt", "seccomp=unconfined", "-v", f"{tmp_path}:/host:ro")
    script = (
        "mount -o remount,rw,bind /host && echo writable; umount /host && echo off; umount /proc/sys && echo off;"
        "umount /proc/timer_list && echo off; mount -t tmpfs x /mnt && echo mounted; touch /host/x; echo end"
    )
    output = engine.cli("run", "--rm", *can, "-v", "/mnt", "busybox", "sh", "-c", script).stdout.split()
    assert output == ["mounted", "end"]
    assert list(tmp_path.iterdir()) == []


def test_networking_works_with_remapped_users(engine: Engine) -> None:
    """Names, published ports, none, and namespaces shared between containers."""
    engine.cli("network", "create", "sea")
    engine.cli(
        "run",
        "-d",
        "--name",
        "web",
        "--network",
        "sea",
        "-p",
        "127.0.0.1:8099:80",
        "busybox",
        "httpd",
        "-f",
        "-p",
        "80",
        "-h",
        "/etc",
    )
    assert engine.out("run", "--rm", "--network", "sea", "busybox", "wget", "-qO-", "http://web/hostname").strip()
    served = engine.in_namespace("busybox", "wget", "-qO-", "http://127.0.0.1:8099/hostname")
    assert served.stdout.strip() == engine.out("exec", "web", "hostname")
    assert "127.0.0.1" in engine.out("run", "--rm", "--network", "none", "busybox", "ip", "addr")
    namespaces = {
        kind: engine.out("exec", "web", "readlink", f"/proc/self/ns/{kind}") for kind in ("net", "pid", "user")
    }
    for option, kind in (("--network", "net"), ("--pid", "pid")):
        script = f"readlink /proc/self/ns/{kind}; readlink /proc/self/ns/user"
        output = engine.out("run", "--rm", option, "container:web", "busybox", "sh", "-c", script)
        assert output.split() == [namespaces[kind], namespaces["user"]]


def test_execs_run_in_the_containers_user_namespace(engine: Engine) -> None:
    """As root, as another user, with a terminal, with input; with the container's capabilities."""
    engine.cli("run", "-d", "--name", "held", "busybox", "sleep", "1000")
    assert engine.out("exec", "held", "id", "-u") == "0"
    assert engine.out("exec", "-u", "nobody", "held", "sh", "-c", "id -u > /dev/stdout") == "65534"
    assert engine.out("exec", "-t", "held", "tty").strip() == "/dev/pts/0"
    assert engine.out("exec", "-i", "held", "cat", data="in\n") == "in"
    assert engine.out("exec", "held", "grep", "CapEff", "/proc/self/status").split()[1] == "00000000a80425fb"
    engine.cli("exec", "held", "sh", "-c", "echo x > /made && chown 3:4 /made")
    assert engine.out("exec", "held", "stat", "-c", "%u:%g", "/made") == "3:4"


@pytest.mark.parametrize("running", [False, True], ids=["stopped", "running"])
def test_cp_uses_the_user_ids_as_seen_in_the_container(engine: Engine, running: bool) -> None:
    """`docker cp` in both directions, into the root and into a volume: archives contain the ids of the
    container."""
    engine.cli("create", "--name", "target", "-v", "data:/data", "busybox", "sleep", "1000")
    if running:
        engine.cli("start", "target")
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        member = tarfile.TarInfo("file")
        member.uid, member.gid, member.size = 12, 13, 1
        tar.addfile(member, io.BytesIO(b"x"))
        add(tar, "roots", b"x")
    for place in ("/tmp", "/data"):
        sent, answer = engine.request("PUT", f"/containers/target/archive?path={place}", archive.getvalue())
        assert sent == 200, answer
        got, body = engine.request("GET", f"/containers/target/archive?path={place}/file")
        assert got == 200, body
        with tarfile.open(fileobj=io.BytesIO(body)) as tar:
            assert [(member.uid, member.gid) for member in tar] == [(12, 13)]
    engine.cli("start", "target")
    output = engine.out("exec", "target", "stat", "-c", "%u:%g", "/tmp/file", "/data/file", "/tmp/roots", "/data/roots")
    assert output.split() == ["12:13", "12:13", "0:0", "0:0"]
    assert (Path(engine.json("/volumes/data")["Mountpoint"]) / "file").stat().st_uid == BASE + 12


def test_a_committed_image_has_the_user_ids_as_seen_in_the_container(engine: Engine) -> None:
    """The committed image contains no mapped ids."""
    engine.cli("run", "--name", "maker", "busybox", "sh", "-c", "echo x > /made && chown 3:4 /made")
    engine.cli("commit", "maker", "made")
    assert engine.out("run", "--rm", "--userns", "host", "made", "stat", "-c", "%u:%g", "/made") == "3:4"
    engine.cli("rm", "maker")
    engine.cli("rmi", "made")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--privileged",), "privileged mode is incompatible with user namespaces."),
        (("--network", "host"), "cannot share the host's network namespace when user namespaces are enabled"),
        (("--pid", "host"), "cannot share the host PID namespace when user namespaces are enabled"),
        (("--userns", "nonsense"), "invalid USER mode"),
        (("--security-opt", "userns=auto"), "conflicting options: userns=auto and userns-remap"),
        pytest.param(
            ("--mount", "type=image,src=busybox,dst=/i"),
            "not implemented with user namespaces",
            marks=pytest.mark.current_cli,
        ),
    ],
)
def test_options_incompatible_with_remapping_are_refused(
    engine: Engine, options: tuple[str, ...], message: str
) -> None:
    """With Docker's message."""
    done = engine.cli("create", *options, "busybox", check=False)
    assert done.returncode in (1, 125)
    assert message.lower() in done.stderr.lower()


def test_one_container_can_opt_into_the_hosts_user_namespace(engine: Engine) -> None:
    """--userns=host: privileged containers, the host's network and pids are allowed; the files are the same."""
    options = ("--userns", "host", "--privileged", "--network", "host", "--pid", "host")
    script = "cat /proc/self/uid_map; readlink /proc/self/ns/user; stat -c %u / /bin/busybox /etc/hosts"
    output = engine.out("run", "--rm", *options, "busybox", "sh", "-c", script).split()
    assert output[:3] == ["0", "0", "4294967295"]
    assert output[3] == os.readlink("/proc/self/ns/user")
    assert output[4:] == ["0", "0", str(BASE)]
    engine.cli("run", "-d", "--name", "donor", "busybox", "sleep", "1000")
    mixed = engine.cli(
        "run", "--rm", "--userns", "host", "--network", "container:donor", "busybox", "true", check=False
    )
    assert "belongs to another user namespace" in mixed.stderr


def test_a_remapped_container_survives_an_engine_restart(engine: Engine) -> None:
    """Adopted, stopped, and started again, its files have the same owners."""
    engine.cli("run", "-d", "--name", "lasting", "busybox", "sh", "-c", "echo $$ >> /starts; sleep 1000")
    engine.restart()
    assert engine.out("exec", "lasting", "id", "-u") == "0"
    engine.cli("restart", "-t", "0", "lasting")
    engine.wait_for(lambda: engine.out("exec", "lasting", "cat", "/starts").split() == ["1", "1"])


def test_the_default_user_dockremap_is_created_if_missing(tmp_path: Path) -> None:
    """`default` is dockremap. It is created if it is missing, with ids above those of all other users."""
    etc = copy_of_etc(tmp_path / "etc", subuid="somebody:100000:65536\n", subgid="somebody:100000:65536\n")
    with running_engine("--userns-remap", "default", etc=etc, owner="165536.165536") as engine:
        output = engine.out("run", "--rm", "busybox", "cat", "/proc/self/uid_map")
        assert output.split() == ["0", "165536", "65536"]
    assert "dockremap:165536:65536\n" in (etc / "subuid").read_text()
    assert "dockremap:" in (etc / "passwd").read_text()


def test_the_doctor_finds_the_engine_of_a_remapped_root(engine: Engine) -> None:
    """Its data root is inside the configured one."""
    command = [
        "unshare", "-m", "sh", "-c", 'mount --bind "$0" /etc && exec "$@"', str(engine.covers["/etc"]),
        sys.executable, "-m", "engine", "doctor", *engine.arguments,
    ]  # fmt: skip
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "the host matches the log\n"), done.stderr


def test_the_steps_of_a_build_are_remapped_with_all_their_mounts(engine: Engine, tmp_path: Path) -> None:
    """Files have the same owners as without the mapping."""
    install_buildx(engine)
    write(tmp_path, {"d/f": "text", "Dockerfile": f"""FROM busybox AS first
COPY --chown=7:8 d/f /copied
RUN grep {BASE} /proc/self/uid_map && stat -c %u:%g /copied > /owners
RUN --mount=type=secret,id=s,uid=3 cat /run/secrets/s && stat -c %u /run/secrets/s >> /owners
RUN --mount=type=cache,target=/c,uid=4 touch /c/new && stat -c %u /c /c/new >> /owners
RUN --mount=target=/b --mount=source=d/f,target=/f --mount=from=busybox,target=/i stat -c %u /b/d /f /i/bin >> /owners
RUN --mount=source=d,target=/w,rw --mount=type=tmpfs,target=/t touch /w/f /t/new && stat -c %u /w/f >> /owners
FROM first
RUN --mount=from=first,target=/first stat -c %u /first/copied >> /owners
"""})  # fmt: skip
    engine.cli("build", "-t", "remapped", "--secret", "id=s,env=PATH", str(tmp_path))
    assert engine.out("run", "--rm", "remapped", "cat", "/owners").split() == "7:8 3 4 0 0 0 0 0 7".split()


def test_a_bind_source_that_the_engine_makes_belongs_to_the_containers_root(engine: Engine, tmp_path: Path) -> None:
    engine.cli("run", "--rm", "-v", f"{tmp_path}/new/data:/data", "busybox", "touch", "/data/file")
    assert tmp_path.stat().st_uid == 0 != (tmp_path / "new").stat().st_uid
