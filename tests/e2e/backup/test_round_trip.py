"""What a container has written comes back exactly, from one ordinary snapshot of restic."""

import fcntl
import json
import os
import random
import signal
import struct
import threading
from contextlib import closing
from pathlib import Path

import pytest

from tests.sampling import SEED, sample_size
from tests.support.backup.server import RESTORE, START, Server, running_server, service
from tests.support.clients.cli_plugins import write_cli_plugins
from tests.support.engine import COMMAND_S, ROOT
from tests.support.rootless import USER, RootlessEngine
from tests.support.servers.registry import tool
from tests.support.trees import describe_tree

pytestmark = [pytest.mark.root, pytest.mark.slow]
LEAVE_OUT = {"ishmael.snapshot": "-/media"}
NAMES = ("a", "b c", "[x]*?", "-rf", "$HOME", "line\nbreak", "\\", "!", "caf\udce9", "é" * 100, ".wh.x", " ")
CAPABILITY = struct.pack("<5I", 0x02000001, 0x400, 0, 0, 0)
ACL = struct.pack("<I", 2) + b"".join(
    struct.pack("<HHi", *entry) for entry in [(1, 6, -1), (2, 4, 1000), (4, 4, -1), (16, 4, -1), (32, 0, -1)]
)
SPARSE_BYTES = 20 << 20


def fill(root: Path, dice: random.Random, count: int) -> None:
    """Create entries of each kind that a container with the default capabilities can, with random attributes."""
    folders, files = [root], []
    for number in range(count):
        path = dice.choice(folders) / f"{dice.choice(NAMES)}{number}"
        match number % 8:
            case 0:
                path.mkdir()
                folders.append(path)
            case 1 | 2:
                path.write_bytes(dice.randbytes(dice.choice((0, 1, 5000))))
                files.append(path)
            case 3:
                os.link(dice.choice(files), path)
                continue
            case 4:
                path.symlink_to(dice.choice((*NAMES, "/etc/passwd", "../..")))
            case 5:
                os.mkfifo(path)
            case 6:
                os.mknod(path, dice.choice((0o20600, 0o60600)), os.makedev(dice.randrange(2), dice.randrange(9)))
            case 7:
                path.write_bytes(b"head")
                os.truncate(path, SPARSE_BYTES if number < 8 else 5000)
        os.chown(path, dice.choice((0, 33, 100_000)), dice.choice((0, 44)), follow_symlinks=False)
        if not path.is_symlink():
            path.chmod(dice.randrange(0o10000))
        if path in files or path in folders:
            attributes = [("user.a=b", b"\0\xff"), ("user.empty", b""), ("system.posix_acl_access", ACL)]
            attributes.append(("security.capability", CAPABILITY) if path in files else ("user.folder", b"1"))
            os.setxattr(path, *dice.choice(attributes))
        os.utime(path, ns=(0, dice.randrange(4 * 10**18)), follow_symlinks=False)
    os.chown(root, 999, 999)
    root.chmod(0o2750)


def volume_folder(server: Server) -> Path:
    return Path(server.engine.json("/volumes/shop_db")["Mountpoint"])


def test_a_complete_backup_restores_exactly_on_an_empty_engine(tmp_path: Path) -> None:
    dice = random.Random(SEED)
    mounts = ["./data:/data", "db:/db", "./data/media:/media", "../conf:/conf:ro", "../rows:/rows"]
    folders = [tmp_path / "shop/data", tmp_path / "conf"]
    with running_server(tmp_path) as old:
        old.run("restic init; mkdir -p shop/data/media conf; echo row > rows; chown 33 rows")
        old.deploy("shop", {"app": service(volumes=mounts, labels=LEAVE_OUT)}, volumes={"db": {}})
        for folder in (tmp_path / "shop/data/media", *folders, volume_folder(old)):
            fill(folder, dice, sample_size(200, short=40, long=5000))
        before = list(map(describe_tree, (*folders, volume_folder(old))))
        assert "is complete" in old.run("cd shop; docker backup")

    with running_server(tmp_path) as new:
        new.run("rm -r shop conf rows")
        new.run(START)
        assert list(map(describe_tree, (*folders, volume_folder(new)))) == before
        assert new.run("docker exec shop-app-1 sh -c 'cat /rows; stat -c %u /rows'").split() == ["row", "33"]
        sparse = [path.lstat() for path in folders[0].rglob("*") if path.lstat().st_size == SPARSE_BYTES]
        assert [status.st_blocks * 512 < SPARSE_BYTES / 2 for status in sparse] == [True, True]


def test_restic_alone_finds_the_files_under_their_paths(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:
        server.run("restic init")
        server.deploy("shop", {"app": service(volumes=["./data:/data", "db:/db"])}, volumes={"db": {}})
        server.run("cd shop; echo 1 > data/rows; docker exec shop-app-1 sh -c 'echo 2 > /db/rows'")
        sizes = server.run("cd shop; unset RESTIC_REPOSITORY; docker backup --dry-run")
        assert [f"{tmp_path}/shop/data", "4.1kB"] in map(str.split, sizes.splitlines())
        server.run("cd shop; docker backup; restic forget --keep-daily 7 --prune")
        (row,) = (line.split() for line in server.run("docker backup ls").splitlines()[1:])
        for path, text in ((f"{tmp_path}/shop/data/rows", "1\n"), (f"{volume_folder(server)}/rows", "2\n")):
            assert server.run(f"restic dump {row[2]} {path}") == text
        assert row[1] == "shop" and len(json.loads(server.run("restic snapshots --json"))) == 1


def test_hard_links_between_places_come_back_also_across_disks(tmp_path: Path) -> None:
    labels = {"ishmael.snapshot": "-/a,-/b,-/c"}
    with running_server(tmp_path) as server:
        server.run("restic init; mkdir a b c; echo film > a/one; chown 33 a/one; ln a/one b/two; ln a/one c/three")
        server.deploy("shop", {"app": service(volumes=["../a:/a", "../b:/b", "../c:/c"], labels=labels)})
        server.run("cd shop; docker backup; docker compose down; cd ..; rm -r shop a b c/*; mount -t tmpfs none c")
        try:
            server.run(RESTORE)
            assert server.run("cat c/three; stat -c %u c/three").split() == ["film", "33"]
        finally:
            server.run("umount c")
        assert (tmp_path / "a/one").samefile(tmp_path / "b/two")


def test_hard_links_between_places_keep_names_that_are_not_utf8(tmp_path: Path) -> None:
    """restic prints U+FFFD for such a byte, and the link of that name must not be followed."""
    with running_server(tmp_path) as server:
        server.run("""
            restic init; mkdir -p a b/$'\\xff' host; ln -s $PWD/host b/$'\\xef\\xbf\\xbd'
            echo 1 > a/one; ln a/one b/$'\\xff'/one; echo 2 > a/$'\\xe9t\\xe9'; ln a/$'\\xe9t\\xe9' b/two
            echo 3 > a/three; ln a/three b/three
        """)
        app = service(volumes=["../a:/a", "../b:/b"], labels={"ishmael.snapshot": "-/a,-/b"})
        server.deploy("shop", {"app": app})
        server.run("cd shop; docker backup; docker compose down; cd ..; mkdir lost; mv shop a b lost")
        server.run(RESTORE)
        assert not server.run("diff -r --no-dereference lost/a a; diff -r --no-dereference lost/b b; ls host")
        assert (tmp_path / "a/three").samefile(tmp_path / "b/three")


@pytest.mark.parametrize("swapped", ["pool/media/d", "pool"], ids=["inside", "above"])
def test_a_directory_that_becomes_a_link_while_restic_reads_is_not_followed(tmp_path: Path, swapped: str) -> None:
    """A lease tells when restic opens the first file of the directory."""
    with running_server(tmp_path) as server:
        server.run("""
            restic init; mkdir -p share/pool/media/d secret/media/d
            echo CANARY | tee secret/z secret/media/d/z; echo mine | tee share/pool/media/d/{a,z}
        """)
        server.run(f"docker run -v {tmp_path}/share:/share busybox true")
        server.deploy("shop", {"app": service(volumes=["../share/pool/media:/media"], labels=LEAVE_OUT)})
        is_opened = threading.Event()
        former = signal.signal(signal.SIGIO, lambda *_: is_opened.set())
        try:
            with (tmp_path / "share/pool/media/d/a").open() as leased:
                fcntl.fcntl(leased, fcntl.F_SETLEASE, fcntl.F_WRLCK)
                backup = server.start("cd shop; docker backup || true")
                server.engine.wait_for(is_opened.is_set, COMMAND_S)
                server.run(f"mv share/{swapped} share/moved; ln -s {tmp_path}/secret share/{swapped}")
        finally:
            signal.signal(signal.SIGIO, former)
        assert "restic cannot read" in server.finish(backup)
        assert json.loads(server.run("restic snapshots --json")) == []


def test_an_overlong_path_fails_the_backup_by_its_name(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:
        server.run("restic init")
        server.deploy("shop", {"app": service(volumes=["./data:/data"])})
        server.run(f"cd shop/data; mkdir deep; cd deep; for i in $(seq 20); do mkdir {'x' * 250}; cd x*; done")
        try:
            output = server.run("cd shop; docker backup", 1)
        finally:
            server.run("rm -r shop/data/deep")
        assert f"cannot read {tmp_path}/shop/data/deep/x" in output and "file name too long" in output
        assert json.loads(server.run("restic snapshots --json")) == []


def test_a_rootless_engine_restores_the_files_of_a_containers_user() -> None:
    with closing(RootlessEngine()) as engine:
        engine.start()
        engine.load_busybox()
        plugins = engine.home / ".docker/cli-plugins"
        write_cli_plugins(plugins.parent)
        (plugins / "docker-backup").write_text(
            f"#!{engine.python}\nimport sys\nsys.path.insert(0, '{engine.root}/private/project')\n"
            "from engine.cli.plugins.launch import backup\nraise SystemExit(backup())\n"
        )
        model = {"services": {"app": service("chown 33:44 /data /db; exit", volumes=["./data:/data", "db:/db"])}}
        (engine.home / "shop").mkdir()
        (engine.home / "shop/compose.yaml").write_text(json.dumps(model | {"volumes": {"db": {}}}))
        compose = ROOT / ".tools/usr/libexec/docker/cli-plugins/docker-compose"
        for program, folder in ((tool("docker"), engine.home), (tool("restic"), engine.home), (compose, plugins)):
            (folder / Path(program).name).write_bytes(Path(program).read_bytes())
            (folder / Path(program).name).chmod(0o755)
        # This stands for ssh, which takes the keys from the home directory of its user id.
        (engine.home / "password").write_text(f"#!/bin/sh\ngetent passwd $(id -u) | grep -o ^carol:.*{engine.home}\n")
        for path in (engine.home / "password", *engine.home.glob("shop"), *plugins.parent.rglob("*"), plugins.parent):
            os.chown(path, USER, USER)
            path.chmod(0o755)
        script = f"""
            export PATH=$HOME:$PATH DOCKER_HOST=unix://{engine.socket} RESTIC_REPOSITORY=$HOME/repository
            RESTIC_PASSWORD=carol:x:0:0::$HOME restic init; export RESTIC_PASSWORD_COMMAND=$HOME/password
            cd ~/shop; docker compose up
            run="docker compose run --rm --user 33 --entrypoint sh app -c"
            $run 'umask 077; echo row | tee /data/rows /db/rows'
            docker backup; docker compose down -v; cd; mv shop lost; {RESTORE}
            cd shop; $run 'cat /data/rows /db/rows; stat -c %u /data/rows /db/rows'
        """
        done = engine.run("sh", "-ec", script)
        assert done.stdout.split()[-4:] == ["row", "row", "33", "33"], done.stdout + done.stderr
