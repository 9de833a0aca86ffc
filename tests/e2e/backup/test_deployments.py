"""A backup follows the containers, and a restore gives them their data, whatever the Compose files say."""

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.backup.server import PASSWORD, RESTORE, START, Server, running_server, service
from tests.support.engine import COMMAND_S

pytestmark = [pytest.mark.root, pytest.mark.slow]
READ = "docker exec shop-app-1 cat /data/rows"


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with running_server(tmp_path) as server:
        server.run("restic init; mkdir shop")
        yield server


def write(server: Server, path: str, **services: object) -> None:
    (server.folder / path).write_text(json.dumps({"services": services}))


def test_a_project_comes_back_with_the_options_with_which_it_was_started(server: Server, tmp_path: Path) -> None:
    write(server, "shop/compose.yaml", app=service(volumes=["./wrong:/data"]), tool=service(profiles=["tools"]))
    write(server, "production.yaml", app={"volumes": ["${DISK}/data:/data"]})
    up = "docker compose -f compose.yaml -f ../production.yaml --env-file ../site.env --profile tools up -d"
    server.run(f"""
        install -d -o 33 -m 750 big; mkdir big/data; echo row > big/data/rows; ln -s big DATA; ln -s shop SHOP
        echo DISK=$PWD/DATA > site.env; cd SHOP; {up}; cd ../shop; docker backup
        docker compose -p shop down; cd ..; rm -r shop SHOP big DATA site.env production.yaml
    """)
    server.run(START)
    assert server.run(f"{READ}; stat -c %u:%a big; docker ps -q | wc -l").split() == ["row", "33:750", "2"]


@pytest.mark.parametrize(("source", "variable"), [("~", "HOME"), ("${DISK:-.}", "DISK")])
def test_a_restore_needs_no_variable_of_the_shell(server: Server, tmp_path: Path, source: str, variable: str) -> None:
    write(server, "shop/compose.yaml", app=service(volumes=[f"{source}/data:/data"]))
    server.run(f"""
        mkdir -p anna/data; echo row > anna/data/rows; cd shop; {variable}={tmp_path}/anna docker compose up -d
        docker backup; docker compose down; cd ..; rm -r shop anna; {START}
    """)
    assert server.run(READ) == "row\n"


def test_a_project_whose_files_are_elsewhere_is_saved_by_its_name(server: Server, tmp_path: Path) -> None:
    write(server, "shop/compose.yaml", app=service(volumes=[f"{tmp_path}/data:/data"]))
    server.run("cd shop; docker compose up -d; cd ..; echo row > data/rows; mv shop elsewhere")
    assert "the Compose files (they are not on this host)" in server.run("docker backup -p shop")
    server.run("docker compose -p shop down --rmi all; docker undo --forget --all; rm -r data")
    server.run(START)
    assert server.run(READ) == "row\n"


def test_a_comment_is_no_gap_and_a_missing_variable_is_one(server: Server) -> None:
    write(server, "shop/compose.yaml", app=service(environment={"KEY": "${KEY:?}"}))
    server.run("cd shop; printf '\\n# extends:\\n#   file: gpu.yaml\\n' >> compose.yaml; KEY=1 docker compose up -d")
    assert "which would name them, cannot be read" in server.run("docker backup -p shop")
    assert "not saved" not in server.run("echo KEY=1 > shop/.env; docker backup -p shop")


def test_compose_does_not_get_the_secrets_of_the_repository(server: Server, tmp_path: Path) -> None:
    server.deploy("shop", {"app": service()})
    mounts = ["../leak-${RESTIC_PASSWORD:-none}-${AWS_SECRET_ACCESS_KEY:-none}:/leak"]
    write(server, "shop/compose.yaml", app=service(), job=service(volumes=mounts))
    output = server.run("cd shop; mkdir -p ../leak-none-none; AWS_SECRET_ACCESS_KEY=hush docker backup")
    assert "leak-none-none" in output and PASSWORD not in output


def test_two_hosts_with_a_project_of_one_name_need_a_choice(server: Server) -> None:
    server.deploy("shop", {"app": service(volumes=["./data:/data"])})
    server.run("""
        cd shop; for host in north south; do echo $host > data/rows; RESTIC_HOST=$host docker backup; done
        docker compose down; cd ..; rm -r shop
    """)
    assert "Choose one with `--host`: north, south." in server.run(RESTORE, 1)
    assert server.run(f"{RESTORE} --host north > /dev/null; cat shop/data/rows") == "north\n"


def test_a_backup_of_an_earlier_version_and_an_old_restic_are_refused(server: Server) -> None:
    server.run("echo {} | restic backup --tag project=shop --stdin --stdin-filename shop.json")
    assert "was made by Ishmael 0.7" in server.run(RESTORE, 1)
    (restic := server.programs / "restic").unlink()
    restic.write_text("#!/bin/sh\necho restic 0.14.0 compiled with go1.19\n")
    restic.chmod(0o755)
    assert "restic 0.14.0 is too old" in server.run(RESTORE, 1)


@pytest.mark.parametrize("mount", ["../pool:/pool:ro", "../pool:/pool"])
def test_a_folder_is_restored_around_the_data_of_another_project(server: Server, mount: str) -> None:
    server.run("mkdir -p pool/music pool/db; echo song > pool/music/song; echo old > pool/db/rows")
    server.deploy("wiki", {"app": service(volumes=["../pool/db:/db"])})
    server.deploy(
        "shop", {"app": service(volumes=[mount], labels={"ishmael.snapshot": "-/pool"} if "ro" not in mount else {})}
    )
    server.run("cd shop; docker backup; docker compose down; cd ..; rm -r shop pool/music; echo new > pool/db/rows")
    server.run(RESTORE)
    assert server.run("cat pool/music/song pool/db/rows").split() == ["song", "new"]


def test_a_repeated_restore_does_not_overwrite_what_another_container_uses_by_now(server: Server) -> None:
    server.deploy("shop", {"app": service(volumes=["../data:/data"])})
    server.run("echo old > data/rows; cd shop; docker backup; docker compose down; cd ..; rm -r shop data")
    gate = server.slow_down("--sparse")
    restore = server.start(f"exec {RESTORE}")
    server.engine.wait_for(gate.read_text, COMMAND_S)
    os.killpg(restore.pid, signal.SIGKILL)
    server.finish(restore, -signal.SIGKILL)
    gate.unlink()
    server.run("docker run -v $PWD/data:/data busybox sh -c 'echo new > /data/rows'")
    assert "data is not empty" in server.run(RESTORE, 1) and server.run("cat data/rows") == "new\n"


def test_a_repository_in_the_folder_of_the_project_does_not_prevent_its_restore(server: Server, tmp_path: Path) -> None:
    server.environment["RESTIC_REPOSITORY"] = str(tmp_path / "shop/backups")
    server.run("restic init; mkdir shop/conf; echo row > shop/conf/rows; echo A=1 > env; ln -s ../env shop/.env")
    server.deploy("shop", {"app": service(volumes=["./conf:/data:ro"])})
    server.run("cd shop; docker backup; docker compose down; rm -r conf compose.yaml .env")
    server.run(START)
    assert server.run(READ) == "row\n"
