"""A doubtful backup never displaces a good one, and one folder never costs a project its backup."""

import re
import shutil
from collections.abc import Iterator
from datetime import date, timedelta
from pathlib import Path

import pytest

from tests.sampling import sample_size
from tests.support.backup.server import FORGET, RESTORE, START, Server, running_server, service
from tests.support.guides import DOCS

pytestmark = [pytest.mark.root, pytest.mark.slow]
WRITING = "touch /data/new"


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with running_server(tmp_path, "--folder-snapshot-limit=1MB") as server:
        server.run("restic init")
        yield server


def test_the_last_good_backups_outlast_the_nights_after_a_move_and_with_an_oversized_folder(server: Server) -> None:
    nights = sample_size(4, short=3, long=30)
    server.take_dates_from_variable()
    server.deploy("shop", {"app": service(WRITING, volumes=["./data:/data"])})
    server.deploy("films", {"app": service(volumes=["./db:/db", "../library:/library"])})
    server.run("echo order > shop/data/orders; echo film > library/first")
    for night in range(nights):
        day = date(2026, 1, 20) + timedelta(night)
        if night == 1:
            server.run("cd shop; docker compose down; mv data ../away; mkdir -p data; docker compose up -d")
            server.run("head -c 2000000 /dev/urandom > library/second")
        output = server.run(f"echo {day} > films/db/rows; NIGHT='{day} 03:00:00' docker backup --all")
        assert ("is complete" in output) == (night == 0) == (server.conditions() == {})
    server.run(FORGET if nights > 8 else FORGET.replace("daily 7", "daily 1"))

    server.run("docker rm -f shop-app-1 films-app-1; rm -r shop films library")
    refusal = server.run("docker backup restore --all --yes", 1)
    (_, good_shop), (newest_films, good_films) = (
        re.findall(r"`--backup (\w+)`", refusal.partition(f"{name} is not restored")[2])[:2]
        for name in ("shop", "films")
    )
    output = server.run(f"docker backup restore --all --yes --start --backup {good_shop} --backup {newest_films}", 1)
    assert "library is not in the backup, and is empty or missing" in output
    assert server.run("docker ps --format '{{.Names}}'; cat shop/data/orders films/db/rows").split() == [
        "shop-app-1", "order", str(day),
    ]  # fmt: skip
    server.run(f"docker rm films-app-1; rm -r films; docker backup restore --yes --start --backup {good_films} films")
    assert server.run("docker exec films-app-1 cat /library/first") == "film\n"


@pytest.mark.parametrize(
    "mistake",
    [
        "mv data ../away",
        "mv data ../away; mkdir -p data",
        "mv data ../away; ln -s ../typo data",
        "mv data ../away; sed -i s,./data:,../typo:, compose.yaml",
        "docker volume rm shop_db",
        "mkdir ../away; mv data/* ../away; sed -i s/touch/echo/ compose.yaml",
    ],
)
def test_other_data_begins_a_new_group_with_a_warning_until_a_reset(server: Server, mistake: str) -> None:
    server.deploy("shop", {"app": service(WRITING, volumes=["./data:/data", "db:/db"])}, volumes={"db": {}})
    server.run("docker exec shop-app-1 sh -c 'echo order | tee /data/orders /db/orders'; cd shop; docker backup")
    server.run(f"cd shop; docker compose down; {mistake}; docker compose up -d || true")
    assert "would lack the files that have disappeared" in server.run("cd shop; docker backup --dry-run || true")
    assert "is complete" not in server.run("cd shop; docker backup || true")
    assert "is missing from the latest backup of shop" in server.conditions()["shop"] and server.groups("shop") == [
        1,
        1,
    ]

    server.run("docker compose -p shop down -v; rm -rf shop typo")
    *_, good = re.findall(r"`--backup (\w+)`", server.run(RESTORE, 1))
    server.run(f"{START} --backup {good}")
    assert server.run("docker exec shop-app-1 cat /data/orders /db/orders").split() == ["order"] * 2
    assert "is complete" in server.run("cd shop; docker backup") and server.conditions() == {}


def test_a_reset_accepts_the_new_group_and_the_guide_says_how_to_delete_the_former(server: Server) -> None:
    server.deploy("shop", {"app": service(WRITING, volumes=["./data:/data"])})
    server.run("cd shop; docker backup; docker compose down; mv data old; cp -a old data; docker compose up -d")
    server.run("cd shop; docker backup")
    server.engine.restart()
    server.run("cd shop; docker backup; docker backup reset shop")
    assert server.conditions() == {}
    assert "is complete" in server.run("cd shop; docker backup") and server.groups("shop") == [1, 3]

    former = server.run("docker backup ls").splitlines()[1].split()[-1]
    (command,) = re.findall("`(restic forget --tag group.*?)`", (DOCS / "guides/project-backups.md").read_text())
    server.run(f"{command.replace('GROUP', former)}; docker compose -p shop down; rm -r shop; {RESTORE}")
    assert server.groups("shop") == [3]


@pytest.mark.parametrize("reset", ["true", "docker backup reset shop"])
def test_the_warning_ends_when_the_former_folder_is_back(server: Server, reset: str) -> None:
    server.deploy("shop", {"app": service(WRITING, volumes=["./data:/data"])})
    server.run("cd shop; docker backup; docker compose down; mv data ../away; docker compose up -d; docker backup")
    server.run(f"cd shop; docker compose down; rm -r data; mv ../away data; docker compose up -d; {reset}")
    assert "is complete" in server.run("cd shop; docker backup") and server.conditions() == {}


def test_a_folder_that_is_emptied_again_and_again_warns_once(server: Server) -> None:
    server.deploy("shop", {"app": service(volumes=["./inbox:/inbox"])})
    night = "cd shop; touch inbox/letter; docker backup; rm inbox/letter; docker backup"
    assert "lacks the files that have disappeared" in server.run(night)
    assert "lacks" not in server.run(f"docker backup reset shop; {night}") and server.groups("shop") == [1, 3]


def test_harmless_changes_begin_no_group(server: Server, tmp_path: Path) -> None:
    if not shutil.which("bindfs"):
        pytest.skip("no bindfs: run `make tools`")
    mounts = [
        "./data:/data",
        "./cache:/cache",
        "./conf:/conf:ro",
        "./file:/file",
        "../fuse:/media",
        "db:/db",
        "./old:/old",
    ]
    app = service("touch /data/a /media/a /db/a /old/a", volumes=mounts, labels={"ishmael.snapshot": "-/media"})
    server.run("mkdir -p shop/conf fuse one; touch shop/conf/a; echo 1 > shop/file; bindfs one fuse")
    try:
        server.deploy("shop", {"app": app}, volumes={"db": {}})
        server.run("cd shop; docker backup; docker snapshot create shop_db --name first; docker compose down")
        server.run("umount fuse; cp -a one two; bindfs two fuse; docker snapshot restore shop_db@first")
        server.run("cd shop; mv data moved; rmdir cache; mv conf was; cp -a was conf; sed -i s/1/2/ file")
        app["volumes"] = ["./moved:/data", *mounts[1:-1]]
        server.deploy("shop", {"app": app}, volumes={"db": {}})
        server.engine.restart()
        assert "is complete" in server.run("cd shop; docker backup") and server.groups("shop") == [2]
    finally:
        server.run("docker compose -p shop down; umount fuse")


@pytest.mark.parametrize("disk", ["disk", "disk/media/films", "shop/manuals"])
def test_a_backup_without_a_disk_of_the_last_one_begins_a_new_group(server: Server, disk: str) -> None:
    app = service(volumes=["../disk/media:/media:ro"])
    server.run(f"mkdir -p disk/media {disk} contents/media; touch contents/media/film; mount --bind contents {disk}")
    try:
        server.deploy("shop", {"app": app})
        server.run("cd shop; docker backup; docker compose stop")
    finally:
        server.run(f"umount {disk}")
    assert "lacks the files that have disappeared" in server.run("cd shop; docker compose start; docker backup")
    assert server.groups("shop") == [1, 1]
    (good,) = server.run("docker backup ls").splitlines()[1].split()[2:3]
    output = server.run(f"docker compose -p shop down; rm -r shop disk; docker backup restore shop --backup {good}", 1)
    assert f"{disk} was a separate disk" in output


def test_a_label_decides_about_an_oversized_folder(server: Server) -> None:
    app = service(volumes=["./db:/db", "../library:/library"])
    server.deploy("shop", {"app": app})
    server.run("touch library/film; cd shop; docker backup; head -c 2000000 /dev/urandom > ../library/film")
    labels = re.findall("`ishmael.snapshot: (.*?)`", server.run("cd shop; docker backup"))
    assert labels == ["/library", "-/library"] and "library" in server.conditions()["shop"]
    for label in labels:
        server.deploy("shop", {"app": app | {"labels": {"ishmael.snapshot": label}}})
        assert "is complete" in server.run("cd shop; docker backup") and server.conditions() == {}
        assert "library/film" in server.run("restic ls latest")
