"""Each path of a project is saved, or left out with the user's consent (docs/reference/project-data.md)."""

import json
import re
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.backup.server import RESTORE, START, Server, running_server, service

pytestmark = [pytest.mark.root, pytest.mark.slow]
LEAVE_OUT = {"ishmael.snapshot": "-/media"}


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with running_server(tmp_path, "--upgrade-observation=1", "--folder-snapshot-limit=1MB") as server:
        yield server


def app(*mounts: str, script: str = "", **settings: Any) -> dict[str, Any]:
    return service(script, volumes=list(mounts), pull_policy="never", **settings)


def edit(server: Server, name: str = "app", **settings: Any) -> None:
    file = server.folder / "shop/compose.yaml"
    model = json.loads(file.read_text())
    model["services"][name] |= settings
    file.write_text(json.dumps(model))


def release_that_damages(server: Server, *files: str) -> str:
    """Upgrade to a release that overwrites files and then fails, and return the output."""
    script = "".join(f"echo damaged > {file}; " for file in files)
    edit(server, command=["sh", "-c", f"{script}exit 1"])
    output = server.run("cd shop; docker upgrade", 3)
    assert "app has exited with code 1" in output
    return output


def back_up_and_restore(server: Server, *lost: str) -> str:
    """Back the project up, delete it and the paths `lost`, restore and start it. Return the backup's output."""
    output = server.run("restic init; cd shop; docker backup")
    server.run(f"docker compose -p shop down -v; rm -r shop {' '.join(lost)}")
    server.run(START)
    return output


def read(server: Server, *files: str, name: str = "app") -> list[str]:
    return server.run(f"docker exec shop-{name}-1 cat {' '.join(files)}").split()


@pytest.mark.core
def test_linked_folders_and_single_files_go_back(server: Server, tmp_path: Path) -> None:
    server.run("""
        mkdir -p shop/html disk/data big/db; ln -s $PWD/disk/data shop/html/data; ln -s big DATA
        echo photo > disk/data/photo; echo row > big/db/rows; echo order > shop/orders.db
    """)
    mounts = ("./html:/a", "./html/data:/b", f"{tmp_path}/DATA/db:/db", "./orders.db:/orders.db")
    server.deploy("shop", {"app": app(*mounts), "paused": app(f"{tmp_path}/DATA:/data")})
    inode = (tmp_path / "shop/orders.db").stat().st_ino
    files = ("/b/photo", "/db/rows", "/orders.db")
    assert "left out of the snapshot" not in release_that_damages(server, *files)
    assert (read(server, *files), (tmp_path / "shop/orders.db").stat().st_ino) == (["photo", "row", "order"], inode)


def test_linked_folders_single_files_and_read_only_data_come_back_from_a_backup(server: Server, tmp_path: Path) -> None:
    server.run("""
        mkdir -p shop/{html,data/media} disk/data big/db caddy; ln -s $PWD/disk/data shop/html/data; ln -s big DATA
        echo 1 > disk/data/file; echo 2 > big/db/rows; echo 3 > shop/orders.db; echo 4 > caddy/Caddyfile
        echo 5 > shop/data/media/photo
    """)
    mounts = ("./html:/a", "./html/data:/b", f"{tmp_path}/DATA/db:/db", "./orders.db:/orders.db", "../caddy:/caddy:ro")
    viewer = app("./data/media:/media:ro", labels=LEAVE_OUT)
    server.deploy("shop", {"app": app(*mounts, "./data:/data"), "viewer": viewer})
    assert "is complete" in back_up_and_restore(server, "disk", "big", "DATA", "caddy")
    files = ("/b/file", "/db/rows", "/orders.db", "/caddy/Caddyfile", "/data/media/photo")
    assert read(server, *files) == ["1", "2", "3", "4", "5"]


def test_a_folder_below_etc_is_ordinary_data(tmp_path: Path) -> None:
    """The tests have a mount namespace of their own, so the machine's /etc stays as it is."""
    with running_server(tmp_path, "--upgrade-observation=1") as server:
        server.run("mount -t tmpfs none /etc/opt")
        try:
            server.run("mkdir /etc/opt/db; echo row > /etc/opt/db/rows")
            server.deploy("shop", {"app": app("/etc/opt/db:/db")})
            back_up_and_restore(server, "/etc/opt/db")
            release_that_damages(server, "/db/rows")
            assert read(server, "/db/rows") == ["row"]
        finally:
            server.run("umount /etc/opt")


@pytest.mark.parametrize("mount", ["/db", "/media", "/films:ro"])
def test_a_disk_that_has_gone_is_refused_and_a_restart_accepts_that(server: Server, mount: str) -> None:
    server.run("restic init; mkdir disk; mount -t tmpfs none disk; mount --make-private disk; echo row > disk/rows")
    try:
        server.deploy("shop", {"app": app(f"../disk:{mount}", labels=LEAVE_OUT)})
    finally:
        server.run("umount disk")
    edit(server, environment={"VERSION": "2"})
    for command in ("upgrade", "backup"):
        refusal = server.run(f"cd shop; docker {command}", 1)
        assert "disk of shop-app-1 is no longer the one that the container was started with" in refusal
    assert read(server, f"{mount.removesuffix(':ro')}/rows") == ["row"]
    server.run(f"cd shop; {re.findall('run `(docker restart .*?)`', refusal)[0]}; docker upgrade")


def test_a_read_only_folder_and_a_file_that_git_has_replaced_are_no_refusal(server: Server) -> None:
    server.run("restic init; mkdir -p shop/conf; echo old | tee shop/conf/file shop/settings")
    server.deploy("shop", {"app": app("./conf:/conf:ro", "./settings:/settings")})
    server.run("cd shop; rm -r conf settings; mkdir conf; echo new | tee conf/file settings; docker backup")
    edit(server, environment={"VERSION": "2"})
    server.run("cd shop; docker upgrade")
    assert read(server, "/conf/file", "/settings") == ["new", "new"]


def test_a_replaced_file_to_which_the_container_has_written_is_refused(server: Server) -> None:
    server.run("restic init; mkdir shop; echo first > shop/rows")
    server.deploy("shop", {"app": app("./rows:/rows")})
    server.run("sed -i s/first/edited/ shop/rows; docker exec shop-app-1 sh -c 'seq 300 >> /rows'")
    copy, restart = re.findall("`(.*?)`", server.run("cd shop; docker backup", 1))
    server.run(f"cd shop; {copy.replace('FILE', 'rows')}; {restart}; docker backup")
    assert len(read(server, "/rows")) == 301


def test_an_env_file_that_a_container_has_turned_into_a_link_is_not_followed(server: Server, tmp_path: Path) -> None:
    server.run("restic init; mkdir -p shop/data private; echo KEY=1 | tee private/key shop/data/app.env")
    server.deploy("shop", {"app": app("./data:/data", env_file="data/app.env")})
    server.run(f"docker exec shop-app-1 ln -sf {tmp_path}/private/key /data/app.env")
    assert "container shop-app-1 could have made the link" in server.run("cd shop; docker backup")
    assert "private" not in server.run("restic ls latest | grep ^/") and "private/key" in server.conditions()["shop"]


def test_another_home_does_not_give_a_service_an_empty_folder(server: Server, tmp_path: Path) -> None:
    server.run("mkdir -p anna/photos root; echo photo > anna/photos/photo")
    server.environment["HOME"] = str(tmp_path / "anna")
    server.deploy("shop", {"app": app("~/photos:/media", labels=LEAVE_OUT)})
    assert "app would start with an empty /media" in server.run("cd shop; HOME=$PWD/../root docker upgrade", 1)
    assert read(server, "/media/photo") == ["photo"]
    server.run("cd shop; HOME=$PWD/../root docker upgrade --retry app")


def test_a_rollback_names_what_stays_and_whose_writes_go_back(server: Server, tmp_path: Path) -> None:
    server.run("mkdir -p pool/db; echo row > pool/db/rows")
    server.deploy("files", {"app": app("../pool:/pool")})
    mounts = ("../pool/db:/db", "./media:/media", "/var/log:/logs", "/etc/localtime:/zone", "/dev/null:/nothing")
    server.deploy("shop", {"app": app(*mounts, labels=LEAVE_OUT)})
    output = release_that_damages(server, "/db/rows")
    assert (
        "This data was left out of the snapshot, so it was not restored: "
        f"{', '.join(sorted(['/var/log', f'{tmp_path}/shop/media']))}.\n" in output
    )
    assert "so their changes were also rolled back: files-app-1.\n" in output


def test_a_rollback_names_another_project_that_reads_a_restored_path(server: Server) -> None:
    server.run("mkdir -p public/live; echo good > public/live/key")
    server.deploy("proxy", {"app": app("../public/live:/live:ro")})
    server.deploy("shop", {"app": app("../public:/public")})
    edit(server, command=["sh", "-c", "rm -r /public/live; exit 1"])
    output = server.run("cd shop; docker upgrade", 3)
    assert (
        "may still see the files from before the rollback: proxy-app-1" in output and "with `docker restart`" in output
    )
    assert server.run("docker restart proxy-app-1 > /dev/null; docker exec proxy-app-1 cat /live/key") == "good\n"


def test_undecided_data_is_a_warning_until_it_is_copied_or_excluded(server: Server, tmp_path: Path) -> None:
    server.run("restic init; mkdir films; head -c 2000000 /dev/urandom > films/film")
    server.deploy("shop", {"app": app("../films:/media:ro", "/var/log:/logs", "./cache:/cache", "./cache/db:/db")})
    output = server.run("cd shop; docker backup")
    assert "complete" not in output and "`ishmael.snapshot: -/media`" in output and "`--exclude /var/log`" in output
    assert all(path in server.conditions()["shop"] for path in (f"{tmp_path}/films", "/var/log"))

    edit(server, labels=LEAVE_OUT)
    output = server.run("cd shop; docker backup reset shop; docker backup --exclude /var/log --exclude cache")
    assert "is complete" in output and server.conditions() == {}
    assert (
        f"covers: {tmp_path}/shop/cache/db.\nThese paths are copied while they are in use, without a snapshot: "
        f"{tmp_path}/films, {tmp_path}/shop.\n" in output
    )


def test_a_backup_refuses_a_bind_that_a_container_has_redirected(server: Server, tmp_path: Path) -> None:
    server.run("restic init; mkdir -p shop/data/media private; echo secret > private/key")
    server.deploy("shop", {"app": app("./data:/data", "./data/media:/media:ro")})
    server.run(f"docker exec shop-app-1 sh -c 'mv /data/media /data/m2; ln -s {tmp_path}/private /data/media'")
    edit(server, environment={"VERSION": "2"})
    for command in ("backup", "upgrade"):
        assert f"is now a link to {tmp_path}/private" in server.run(f"cd shop; docker {command}", 1)


def test_a_database_with_its_log_in_the_container_is_refused_and_the_advice_keeps_its_rows(
    server: Server, tmp_path: Path
) -> None:
    """The container stands for a database that runs: it has the log, with all rows, open beside the bound file."""
    server.run("restic init; mkdir shop")
    with closing(sqlite3.connect(tmp_path / "live.db", isolation_level=None)) as database:
        database.execute("pragma journal_mode=wal")
        database.execute("create table orders (id)")
        database.execute("insert into orders values (1)" + ", (1)" * 299)
        shutil.copy(tmp_path / "live.db", tmp_path / "shop/shop.db")
        shutil.copy(tmp_path / "live.db-wal", tmp_path / "shop/log")
    script = "cp /log /db/shop.db-wal; exec 3>>/db/shop.db-wal; touch /dev/ready"
    check = {"test": "test -e /dev/ready", "interval": "200ms", "retries": 1000}
    server.deploy("shop", {"app": app("./shop.db:/db/shop.db", "./log:/log:ro", script=script, healthcheck=check)})
    assert f"not in the snapshot: {tmp_path}/shop/shop.db (shop-app-1 also" in server.run(
        "cd shop; docker upgrade --dry-run"
    )
    refusal = server.run("cd shop; docker backup", 1)
    edit(server, environment={"VERSION": "2"})
    assert "would be lost when the container is recreated" in server.run("cd shop; docker upgrade", 1)
    assert "also writes /db/shop.db-wal" in server.run("cd shop; docker stop shop-app-1; docker backup", 1)

    copy = re.findall("`(for file .*?)`", refusal)[0].replace("NEW_FOLDER", "db")
    server.run(f"cd shop; mkdir db; {copy}")
    server.deploy("shop", {"app": app("./db:/data")})
    server.run(f"cd shop; docker backup; docker compose down; cd ..; rm -r shop; {RESTORE}")
    with closing(sqlite3.connect(tmp_path / "shop/db/shop.db")) as database:
        assert database.execute("select count(*) from orders").fetchone() == (300,)


TRANSACTIONS = """
while :; do
    exec 3>/db/shop.db-journal; echo half | dd of=/db/shop.db conv=notrunc; sleep 0.1
    echo done | dd of=/db/shop.db conv=notrunc; exec 3>&-; rm /db/shop.db-journal; sleep 0.1
done
"""


def test_a_database_in_a_single_file_is_saved_between_two_transactions(server: Server, tmp_path: Path) -> None:
    server.run("restic init; mkdir shop; echo done > shop/shop.db")
    server.deploy("shop", {"app": app("./shop.db:/db/shop.db", script=TRANSACTIONS)})
    for number in range(8):
        server.run(f"docker snapshot create --name try{number} shop/shop.db")
        assert server.run(f"docker snapshot export shop/shop.db@try{number} | tar -xO") == "done\n"
    server.run("cd shop; docker backup")
    assert server.run(f"restic dump latest {tmp_path}/shop/shop.db") == "done\n"


def test_a_transaction_that_never_ends_is_refused(server: Server) -> None:
    server.run("restic init; mkdir shop; echo half > shop/shop.db")
    script = "exec 3>/db/shop.db-journal; echo page >&3"
    server.deploy("shop", {"app": app("./shop.db:/db/shop.db", script=script)})
    server.engine.wait_for(lambda: "journal" in server.run("docker exec shop-app-1 find /db -size +0"))
    assert "also writes /db/shop.db-journal" in server.run("cd shop; docker backup", 1)
    container_id = server.run("docker ps -qf status=running")
    edit(server, environment={"VERSION": "2"})
    assert "also writes /db/shop.db-journal" in server.run("cd shop; ! docker upgrade")
    assert server.run("docker ps -qf status=running") == container_id != ""
