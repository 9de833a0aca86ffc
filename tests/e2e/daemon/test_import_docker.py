"""A data root that Debian's dockerd has made is taken over."""

import contextlib
import json
import os
import random
import re
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.cli.migration.containerd_root import ContainerdRoot
from engine.formats import bolt
from tests.support.engine import Engine, add_namespace, run_ishmaeld, running_engine
from tests.support.images import busybox_layer, image_of, write_docker_archive
from tests.support.layouts import Layout
from tests.support.servers.dockerd import Dockerd, running_dockerd
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
ONCE = (
    "[ -e /written ] && exec sleep 1000; echo upper >/written; echo named >/data/file; echo anonymous >/cache/file;"
    "chown 7:8 /data/file; rm /bin/du; rm -r /old; mkdir /old; echo first run"
)
STATE_OF_0_4_0 = {
    "step": "done", "docker_root": "", "containerd_root": "", "bridges": [], "units": [], "containers": ["web"],
    "volumes": {}, "imported": ["network shop", "volume data"],
}  # fmt: skip


def fingerprint(root: Path) -> bytes:
    script = "find . -printf '%p %m %U %s %T@ %C@\\n' | sort; find . -type f -exec cksum {} + | sort"
    return subprocess.check_output(["sh", "-c", script], cwd=root)


def stored_in_containerd(home: Path) -> str:
    """Make an image and a snapshot where a newer dockerd would. Returns the command that mounts the snapshot."""
    ctr = [tool("ctr"), "--address", f"{home}/exec/containerd/containerd.sock", "--namespace", "moby"]
    archive = image_of(busybox_layer(), Env=["STORE=containerd"]).docker_archive("newer:1")
    subprocess.run([*ctr, "images", "import", "--no-unpack", "-"], input=archive, check=True)
    return subprocess.check_output([*ctr, "snapshots", "prepare", "--target", "/mnt", "one"], text=True)


def test_everything_arrives_and_starts_and_the_old_root_is_unchanged() -> None:
    with contextlib.closing(Engine("--bip=10.99.0.1/24")) as engine:  # This Docker has no default bridge.
        home, elsewhere = engine.root / "d", f"{engine.name}-d"

        def imported() -> subprocess.CompletedProcess[str]:
            return run_ishmaeld("import-docker", str(home / "data"), "-H", engine.host)

        def checked() -> tuple[int, str]:
            done = run_ishmaeld("check-import", str(home / "data"), "-H", engine.host)
            return done.returncode, done.stdout

        write_docker_archive(str(engine.root / "busybox.tar"), "busybox:latest")
        subprocess.run(["ip", "netns", "add", elsewhere], check=True)
        try:
            with running_dockerd(elsewhere, home, "--storage-driver=overlay2") as docker:
                docker.out("load", "-i", str(engine.root / "busybox.tar"))
                docker.out("run", "--name=base", "--net=none", "busybox", "sh", "-c", "mkdir -p /old/x; rm /bin/df")
                image = docker.out("commit", "base", "app:1")
                docker.out("volume", "create", "--label=team=shop", "data")
                docker.out("network", "create", "--subnet=10.77.0.0/24", "--label=team=shop", "shop")
                docker.out("network", "create", "--internal", "back")
                options = "--name=web --net=shop --ip=10.77.0.9 --network-alias=www -vdata:/data -v/cache -eKEY=1"
                docker.out("run", *options.split(), "app:1", "sh", "-c", ONCE)
                docker.out("network", "connect", "back", "web")
                docker.out(
                    "create", "--name=side", "--net=container:web", "--volumes-from=web", "busybox", "ls", "/cache"
                )
                upper = stored_in_containerd(home)
                assert "stop it first" in imported().stderr
        finally:
            subprocess.run(["ip", "netns", "delete", elsewhere], check=True)
        before = fingerprint(home / "data")
        engine.start()
        status, problems = checked()
        assert (status, problems.count(" was not imported\n")) == (1, 10)
        # Version 0.4.0 left such a file when it had found no containers.
        (engine.data_root / "migration.json").write_text(json.dumps(STATE_OF_0_4_0))
        status, problems = checked()
        assert (status, "container web was not imported" in problems, "network shop" in problems) == (1, True, False)
        assert "volume data was imported, but the log does not say" in problems
        done = imported()
        assert (done.returncode, done.stdout.count(": imported\n")) == (0, 10), done.stdout + done.stderr

        assert engine.out("inspect", "-f", "{{.Id}}", "app:1") == image
        assert engine.out("inspect", "-f", "{{.Labels.team}}", "data", "shop") == "shop\nshop"
        assert engine.json("/networks/back")["Internal"]
        engine.cli("start", "web", "base")
        script = "cat /written /data/file /cache/file; stat -c %u:%g /data/file; echo $KEY /bin/d[uf] /old/*"
        assert engine.out("exec", "web", "sh", "-c", script) == "upper\nnamed\nanonymous\n7:8\n1 /bin/d[uf] /old/*"
        networks = engine.json("/containers/web/json")["NetworkSettings"]["Networks"]
        assert (sorted(networks), networks["shop"]["IPAddress"]) == (["back", "shop"], "10.77.0.9")
        assert (engine.out("logs", "web"), engine.out("start", "-a", "side")) == ("first run", "file")
        assert engine.out("run", "--rm", "newer:1", "sh", "-c", "echo $STORE") == "containerd"
        assert f"{ContainerdRoot(home / 'data/containerd/daemon').upper_dir('one')} " in upper
        assert imported().stdout.count("exists already") == 10
        assert fingerprint(home / "data") == before
        engine.cli("rm", "side")  # What the user has removed since is no loss.
        assert checked() == (0, f"Everything in {home}/data was imported, and no container uses it.\n")
        (home / "data/volumes/data/_data/late").touch()
        done = imported()
        assert (done.returncode, "volume data: failed: it has changed in Docker" in done.stdout) == (1, True)
        assert engine.out("exec", "web", "cat", "/data/file") == "named"
        for folder in ("data", "data/volumes", "data/volumes/data"):
            (home / folder / "dump").touch()
        with contextlib.closing(Layout(home)) as layout:
            layout.mount(home / "exec", home / "data/tmp/inwards")
            layout.mount(home / "data/volumes/data/_data", home / "outwards")
            status, problems = checked()
        assert problems.count("wards would be deleted too") == 2
        assert (status, "volume data has changed" in problems, problems.count("dump is unknown")) == (1, True, 3)
        damaged_databases_are_refused((home / "data/network/files/local-kv.db").read_bytes())


def damaged_databases_are_refused(database: bytes) -> None:
    chance = random.Random(1)
    for _ in range(1000):
        damaged = bytearray(database)
        for _ in range(10):
            damaged[chance.randrange(0, len(database), 4096) + chance.randrange(64)] = chance.choice((0, 1, 3, 255))
        with contextlib.suppress(ValueError):
            bolt.bucket(bytes(damaged), b"libnetwork")


class Move:
    """A running Docker that has busybox, and a running engine."""

    def __init__(self, docker: Dockerd, engine: Engine) -> None:
        self.docker = docker
        self.engine = engine
        self.root = docker.root / "data"

    def run(self, command: str, status: int = 0) -> str:
        """Stop Docker, and return the output of `import-docker` or `check-import`."""
        if self.docker.process is not None:
            self.docker.stop()
        done = run_ishmaeld(command, str(self.root), "-H", self.engine.host)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr


@pytest.fixture
def move() -> Iterator[Move]:
    with contextlib.ExitStack() as stack:
        engine = stack.enter_context(running_engine("--bip=10.99.0.1/24"))
        add_namespace(namespace := f"{engine.name}-d")
        stack.callback(subprocess.run, ["ip", "netns", "delete", namespace], check=True)
        docker = stack.enter_context(running_dockerd(namespace, engine.root / "d", "--storage-driver=overlay2"))
        docker.load_busybox()
        yield Move(docker, engine)


def test_the_check_finds_files_in_a_stopped_container_and_below_a_device(move: Move) -> None:
    docker = move.docker
    for name in ("edited", "untouched"):
        docker.cli("create", f"--name={name}", "--net=none", "busybox")
    docker.cli("volume", "create", "-otype=nfs", "-odevice=:/share", "-oo=addr=192.0.2.1", "nas")
    move.run("import-docker")
    move.run("check-import")
    docker.start()
    docker.cli("cp", __file__, "edited:/late")
    (move.root / "volumes/nas/_data/dump").touch()
    problems = move.run("check-import", 1)
    named = [text in problems for text in ("container edited has changed", "nas/_data has files", "untouched")]
    assert named == [True, True, False]


def run_with_metacopy(docker: Dockerd, name: str, script: str) -> str:
    """Run a script in the emptied top layer of a container or an image, as a kernel with other defaults mounts it."""
    layers = json.loads(docker.out("inspect", name))[0]["GraphDriver"]["Data"]
    options = "metacopy=on,redirect_dir=on,lowerdir={LowerDir},upperdir={UpperDir},workdir={WorkDir}".format(**layers)
    mount = 'find "$0" -mindepth 1 -delete; mount -t overlay -o "$1" overlay /mnt; exec chroot /mnt /bin/sh -ec "$2"'
    command = ["unshare", "--mount", "sh", "-ec", mount, layers["UpperDir"], options, script]
    return subprocess.check_output(command, text=True).strip()


def test_files_to_which_a_layer_only_refers_arrive_with_their_content(move: Move) -> None:
    docker = move.docker
    fill = "mkdir -p /app/a/sub /app/a/out /app/a/anew /app/b; cd /app; "
    fill += "for each in conf tool a/kept a/gone a/sub/1 a/sub/2 a/out/1 a/anew/1 b/1; do echo $each >$each; done"
    change = """cd /app; chown 7:8 conf a/sub/1; chmod 4711 tool; ln tool link; mv tool a/moved; rm -r b a/gone a/anew
        mv a b; mv b/out out; mkdir b/anew; echo own >b/anew/own"""
    listing = "find /app | sort | xargs stat -c '%n %f %u:%g %Y'; grep -r . /app | sort"
    for name, image, script in (("filled", "busybox", fill), ("changed", "filled:1", change)):
        docker.cli("run", f"--name={name}", "--net=none", image, "sh", "-ec", script)
        docker.cli("commit", name, f"{name}:1")
    in_image = docker.out("run", "--rm", "--net=none", "changed:1", "sh", "-ec", listing)
    run_with_metacopy(docker, "changed:1", change)  # BuildKit keeps the upper directory of a step as its layer.
    docker.cli("create", "--name=app", "--net=none", "filled:1", "sh", "-ec", listing)
    in_container = run_with_metacopy(docker, "app", f"{change}; {listing}")
    move.run("import-docker")
    engine = move.engine
    assert engine.out("start", "-a", "app") == in_container
    assert engine.out("run", "--rm", "changed:1", "sh", "-ec", listing) == in_image
    assert engine.out("run", "--rm", engine.out("commit", "app")) == in_container


def test_a_data_root_with_shifted_owners_is_refused(move: Move) -> None:
    for owner in ((0, 100000), (1000, 1000)):  # userns-remap, and a rootless Docker
        os.chown(move.root / "containers", *owner)
        assert "wrong owners" in move.run("import-docker", 1)


def test_a_network_may_have_any_character_in_its_name(move: Move) -> None:
    move.docker.cli("network", "create", "lan #1 100%?")
    assert "network lan #1 100%?: imported" in move.run("import-docker")


def test_a_container_that_may_look_itself_up_by_its_hostname_is_named(move: Move) -> None:
    socket = f"-v{move.docker.socket}:/run/docker.sock"
    for name, *options in (("agent", socket), ("named", socket, "--hostname=named"), ("plain",)):
        move.docker.cli("create", f"--name={name}", "--net=none", *options, "busybox")
    assert re.findall(r"container (\S+) keeps its former ID", move.run("import-docker")) == ["agent"]


def test_a_container_whose_image_is_gone_keeps_its_files(move: Move) -> None:
    docker = move.docker
    docker.cli("run", "--name=base", "--net=none", "busybox", "sh", "-c", "echo first >/version; rm /bin/du")
    image = docker.out("commit", "--change=ENV KEY=1", "base", "app:1")
    docker.cli("create", "--name=app", "--net=none", "app:1", "sh", "-c", "cat /version; echo $KEY /bin/d[u]")
    docker.cli("create", "--name=labelled", "--net=none", "--label=ishmael.keep=true", "app:1")
    docker.cli("rmi", "-f", image)
    assert "container labelled: failed: Docker no longer has its image" in move.run("import-docker", 1)
    assert move.engine.out("start", "-a", "app") == "first\n1 /bin/d[u]"


def test_a_container_whose_volume_is_gone_does_not_get_an_empty_one(move: Move) -> None:
    """dockerd lets a volume be removed that a container has inherited, if that container has never run."""
    docker = move.docker
    container_id = docker.out("create", "--name=db", "--net=none", "-vtables:/data", "busybox")
    docker.stop()
    record = move.root / "containers" / container_id / "config.v2.json"
    record.write_text(record.read_text().replace("tables", "removed"))
    assert "container db: failed: Docker no longer has its volume removed" in move.run("import-docker", 1)
    assert move.engine.out("volume", "ls", "-q") == "tables"


def test_a_mounted_image_stays_the_same_after_its_tag_has_moved(move: Move) -> None:
    docker = move.docker
    images = []
    for version in ("first", "second"):
        docker.cli("run", f"--name={version}", "--net=none", "busybox", "sh", "-c", f"echo {version} >/version")
        images.append(docker.out("commit", version, "site:1"))
    container_id = docker.out("create", "--name=web", "--net=none", "busybox", "cat", "/site/version")
    docker.stop()
    mount = {"Type": "image", "Source": "site:1", "Target": "/site"}
    point = {"Type": "image", "RW": False, "Spec": mount | {"Source": images[0]}}
    since_docker_28 = {"hostconfig.json": {"Mounts": [mount]}, "config.v2.json": {"MountPoints": {"/site": point}}}
    for name, fields in since_docker_28.items():
        file = move.root / "containers" / container_id / name
        file.write_text(json.dumps(json.loads(file.read_text()) | fields))
    move.run("import-docker")
    assert move.engine.out("start", "-a", "web") == "first"


def test_copied_files_do_not_inherit_the_acl_of_their_new_place(move: Move) -> None:
    move.docker.cli("run", "--rm", "--net=none", "-vdata:/data", "busybox", "touch", "/data/secret")
    # The tag, the permissions and the id for: the owner, user 33, the group, the mask, and others.
    entries = ((1, 7, -1), (2, 5, 33), (4, 0, -1), (16, 5, -1), (32, 0, -1))
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(move.engine.data_root, "system.posix_acl_default", acl)
    move.run("import-docker")
    assert "system.posix_acl_access" not in os.listxattr(move.engine.data_root / "volumes/data/_data/secret")


def test_a_container_whose_record_was_edited_runs_as_in_docker(move: Move, tmp_path: Path) -> None:
    docker = move.docker
    for name in ("former", "present"):
        mounts = (f"-v{name}:/volume", f"-v{tmp_path / name}:/bind")
        docker.cli("run", "--rm", "--net=none", *mounts, "busybox", "touch", f"/volume/{name}", f"/bind/{name}")
    mounts = ("-vformer:/volume", *(f"-v{tmp_path}/former:/{name}" for name in ("bind", "removed", "locked")))
    container_id = docker.out("create", "--name=app", "--net=none", *mounts, "busybox", "sh", "-c", "echo former")
    docker.stop()
    file = move.root / "containers" / container_id / "config.v2.json"
    record = json.loads(file.read_text())
    record["Args"][1] = "touch /locked/new; echo /volume/* /bind/* /removed/* /locked/*"
    points = record["MountPoints"]
    points["/volume"]["Name"] = "present"
    points["/bind"]["Source"] = f"{tmp_path}/present"
    points["/locked"]["RW"] = False
    del points["/removed"]
    file.write_text(json.dumps(record))
    docker.start()
    in_docker = docker.out("start", "-a", "app")
    move.run("import-docker")
    assert (
        move.engine.out("start", "-a", "app") == in_docker == "/volume/present /bind/present /removed/* /locked/former"
    )


def test_a_volume_with_a_relative_path_keeps_its_files(move: Move) -> None:
    docker = move.docker
    docker.cli("commit", "--change=VOLUME data", docker.out("create", "--net=none", "busybox"), "app:1")
    script = "echo run >>/data/runs; cat /data/runs"
    for name, *options in (("anonymous",), ("covered", "-vnamed:/data")):
        docker.cli("run", f"--name={name}", "--net=none", *options, "app:1", "sh", "-c", script)
    move.run("import-docker")
    assert [move.engine.out("start", "-a", name) for name in ("anonymous", "covered")] == 2 * ["run\nrun"]
    for name, path in (("anonymous", "data"), ("covered", "/data")):
        assert [mount["Destination"] for mount in move.engine.json(f"/containers/{name}/json")["Mounts"]] == [path]


@pytest.mark.parametrize(
    "labels",
    [(), ("--label=com.docker.compose.project=shop", "--label=com.docker.compose.service=web")],
    ids=["container", "project"],
)
def test_the_first_update_saves_a_volume_that_was_moved_before_the_import(move: Move, labels: tuple[str, ...]) -> None:
    """Docker dates a volume by the last change of its folder, so this one seems newer than its container."""
    web = ("run", "--name=web", "--net=none", "-vdata:/data", *labels)
    move.docker.cli(*web, "busybox", "sh", "-c", "echo orders >/data/file")
    move.docker.stop()
    (move.root / "volumes/data").rename(move.root / "moved").rename(move.root / "volumes/data")
    move.run("import-docker")
    engine = move.engine
    engine.cli("start", "--attach", "web")
    engine.cli("rm", "web")
    engine.request("POST", "/snapshots/create?of=data")
    engine.cli(*web, "busybox", "sh", "-c", "echo garbage >/data/file")
    (snapshot,) = engine.json("/snapshots")
    engine.cli("volume", "create", f"--opt=from=data@{snapshot['Name']}", "saved")
    assert engine.out("run", "--rm", "-vsaved:/data", "busybox", "cat", "/data/file") == "orders"


def test_a_volume_whose_options_were_edited_has_the_same_files_as_in_docker(move: Move, tmp_path: Path) -> None:
    docker = move.docker
    for name in ("former", "present"):
        (tmp_path / name / name).mkdir(parents=True)
    for name in ("edited", "detached"):
        docker.cli("volume", "create", "-otype=none", "-oo=bind", f"-odevice={tmp_path}/former", name)
    docker.stop()
    file = move.root / "volumes/edited/opts.json"
    file.write_text(file.read_text().replace("/former", "/present"))
    (move.root / "volumes/detached/opts.json").unlink()
    (move.root / "volumes/detached/_data/own").touch()
    docker.start()
    listing = ("run", "--rm", "--net=none", "-vedited:/a", "-vdetached:/b", "busybox", "sh", "-c", "echo /a/* /b/*")
    in_docker = docker.out(*listing)
    move.run("import-docker")
    assert move.engine.out(*listing) == in_docker == "/a/present /b/own"
