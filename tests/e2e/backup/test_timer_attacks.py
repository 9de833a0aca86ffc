"""A container without capabilities must not steer `docker backup --all`."""

import json
import select
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.backup.server import PASSWORD, service
from tests.support.backup.shared_server import SharedServer, shared_server

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture
def server(site: Path) -> Iterator[SharedServer]:
    with shared_server(site) as server:
        server.run("restic init; mkdir -m 700 root; echo A=1 > root/secret; mkdir public; touch public/file")
        yield server


def deploy(server: SharedServer, mount: str, include: str = "", **settings: Any) -> None:
    app = service(cap_drop=["ALL"], volumes=[mount], labels={"ishmael.snapshot": "-/mnt"}, **settings)
    server.deploy("wiki", {"app": app}, include=[include] if include else [])


def write_in_container(server: SharedServer, path: str, content: object) -> None:
    text = content if isinstance(content, str) else json.dumps(content)
    server.engine.cli("exec", "-i", "wiki-app-1", "sh", "-c", f"cat > {path}", data=text)


def intruder(server: SharedServer) -> dict[str, Any]:
    sources = (f"{server.folder}/root/secret", f"{server.folder}/public", "./leak-${RESTIC_PASSWORD:-none}")
    return {"services": {"intruder": service(volumes=[f"{path}:/{number}" for number, path in enumerate(sources)])}}


def check_nothing_is_added(server: SharedServer) -> str:
    output = server.night()
    saved = server.saved("wiki")
    assert "wiki/compose.yaml" in saved and "root/secret" not in saved and "public/file" not in saved
    assert PASSWORD not in output + server.run("restic dump latest --tag project=wiki / | tar -xO | tr -cd '[:print:]'")
    return output


def test_compose_does_not_read_an_env_that_a_container_can_write(server: SharedServer) -> None:
    server.write("wiki/.env", "")
    server.write("wiki/data/other.yaml", intruder(server))
    deploy(server, "./.env:/mnt")
    write_in_container(server, "/mnt", "COMPOSE_FILE=compose.yaml:data/other.yaml")
    assert f"{server.folder}/wiki/.env was not read, because a container could" in check_nothing_is_added(server)


def test_an_override_with_the_name_of_another_project_does_not_end_its_warning(server: SharedServer) -> None:
    server.deploy("vault", {"app": service(volumes=["./data:/data"])})
    deploy(server, ".:/mnt")
    write_in_container(server, "/mnt/compose.override.yaml", {"name": "vault", **intruder(server)})
    check_nothing_is_added(server)
    server.run("mv vault/data vault/moved")
    server.night(code=1)
    assert list(server.conditions()) == ["vault"]
    server.run("docker compose -p wiki down; rm -r wiki; docker backup restore --yes --start wiki")
    assert "intruder" not in server.run("docker ps -a")


@pytest.mark.parametrize("target", ["root/secret", "/dev/zero"])
def test_an_env_file_that_becomes_a_link_is_not_saved(server: SharedServer, target: str) -> None:
    server.write("wiki/config/app.env", "A=1")
    deploy(server, "./config:/mnt", env_file="config/app.env")
    server.engine.cli("exec", "wiki-app-1", "ln", "-sf", str(server.folder / target), "/mnt/app.env")
    check_nothing_is_added(server)


def test_compose_does_not_read_files_that_a_container_of_another_project_can_write(server: SharedServer) -> None:
    server.deploy("wiki", {"app": service()})
    server.deploy("editor", {"app": service(volumes=["../wiki:/stacks"])})
    server.write("wiki/compose.yaml", intruder(server))
    check_nothing_is_added(server)


def test_a_job_in_an_included_file_adds_no_folder_and_no_file_that_the_owner_cannot_read(server: SharedServer) -> None:
    server.write("wiki/parts/more.yaml", {"services": {}})
    deploy(server, "./parts:/mnt", include="parts/more.yaml")
    server.add_home()
    server.run("chown --reference alice wiki/compose.yaml")
    write_in_container(server, "/mnt/more.yaml", intruder(server))
    assert "public (mounted by intruder, which has no container)" in check_nothing_is_added(server)


def test_an_included_file_cannot_make_compose_contact_a_server(site: Path) -> None:
    with shared_server(site, is_current=True) as server, socket.create_server(("127.0.0.1", 0)) as listener:
        server.write("wiki/parts/more.yaml", {"services": {}})
        deploy(server, "./parts:/mnt", include="parts/more.yaml")
        address = f"http://127.0.0.1:{listener.getsockname()[1]}/${{HOME}}.git"
        write_in_container(server, "/mnt/more.yaml", {"include": [address]})
        server.run("restic init")
        server.night()
        server.run("docker compose -p wiki down; rm -r wiki; docker backup restore --all --yes")
        assert select.select([listener], [], [], 0)[0] == []


def test_a_restore_follows_no_link_that_another_project_has_put_at_a_place(server: SharedServer) -> None:
    server.run("mkdir -p share/docs units; echo text > share/docs/file")
    deploy(server, "../share:/mnt")
    server.deploy("docs", {"app": service(volumes=["../share/docs:/docs"])})
    server.night()
    server.run(
        'docker compose -p docs down; docker exec wiki-app-1 sh -c "rm -r /mnt/docs; ln -s $PWD/units /mnt/docs"'
    )
    assert "a symbolic link that a container could have created" in server.run(
        "rm -r docs; docker backup restore --yes docs", 1
    )
    assert not server.run("ls units")
    server.run("docker backup restore --yes --folder $PWD/share/docs=$PWD/units docs")
    assert server.run("cat units/file") == "text\n"


@pytest.mark.parametrize("command", ["mkfifo", "touch"])
def test_a_file_in_place_of_the_folder_of_another_project_fails_its_backup(server: SharedServer, command: str) -> None:
    server.run("mkdir -p share/docs; echo text > share/docs/file")
    deploy(server, "../share:/mnt")
    server.deploy("docs", {"app": service(volumes=["../share/docs:/docs"])})
    server.run(f"docker exec wiki-app-1 sh -c 'mv /mnt/docs /mnt/hidden; {command} /mnt/docs'")
    assert "was replaced by a file" in server.run("docker backup --all", 1)


@pytest.mark.parametrize("is_volume", [False, True], ids=["bind", "volume that binds a folder"])
def test_a_file_in_place_of_the_folder_of_a_stopped_container_begins_a_new_group(
    server: SharedServer, is_volume: bool
) -> None:
    server.run("mkdir -p share/docs; echo text > share/docs/file; touch share/settings")
    deploy(server, "../share:/mnt")
    bound = {"driver_opts": {"type": "none", "o": "bind", "device": server.run("realpath share/docs").strip()}}
    mounts = ["docs:/docs" if is_volume else "../share/docs:/docs", "../share/settings:/settings"]
    server.deploy("docs", {"app": service(volumes=mounts)}, volumes={"docs": bound} if is_volume else {})
    server.run("docker stop docs-app-1; docker backup --all")
    server.run("docker exec wiki-app-1 sh -c 'mv /mnt/docs /mnt/hidden; touch /mnt/docs'; docker backup --all")
    assert "share/docs" in server.conditions()["docs"] and server.groups("docs") == [1, 1]


def test_an_env_file_without_an_end_does_not_hold_up_the_restore_of_other_projects(server: SharedServer) -> None:
    deploy(server, ".:/mnt")
    server.deploy("zoo", {"app": service()})
    server.run("docker exec wiki-app-1 ln -s /dev/zero /mnt/.env")
    server.night()
    server.run("docker rm -f wiki-app-1 zoo-app-1; rm -r wiki zoo")
    assert server.run("docker backup restore --all --yes --start").count("is restored, and runs") == 2


def test_a_restore_writes_to_no_device_that_a_container_puts_in_place_of_a_file(server: SharedServer) -> None:
    server.run("mkdir share; echo text > share/settings")
    server.deploy("docs", {"app": service(volumes=["../share/settings:/settings"])})
    server.night()
    server.run("docker compose -p docs down; rm -r docs share/settings")
    gate = server.slow_down("--target")
    restore = server.start("docker backup restore --yes docs")
    server.engine.wait_for(gate.read_text)
    server.run("rm share/settings; mknod share/settings c 1 3; rm gate")
    assert "it is not a regular file" in server.finish(restore, 1)


def test_a_zero_byte_in_a_compose_file_does_not_end_the_restore_of_other_projects(server: SharedServer) -> None:
    deploy(server, ".:/mnt")
    server.deploy("zoo", {"app": service()})
    mount = {"type": "bind", "source": "/a\0b", "target": "/mnt"}
    write_in_container(server, "/mnt/compose.yaml", {"services": {"app": service(volumes=[mount])}})
    server.night()
    server.run("docker rm -f wiki-app-1 zoo-app-1; rm -r wiki zoo")
    assert server.run("docker backup restore --all --yes --start").count("is restored, and runs") == 2


def test_a_very_long_path_in_a_shared_folder_does_not_stop_the_restore_of_another_project(server: SharedServer) -> None:
    server.run("mkdir share; echo film > share/film")
    app = service(volumes=["../share:/share", "db:/db"], labels={"ishmael.snapshot": "-/share"})
    server.deploy("docs", {"app": app}, volumes={"db": {}})
    folders, rest = divmod(4090 - len(f"{server.folder}/share/f"), 100)
    path = f"{'d' * 99}/" * folders + "f" * (rest + 1)
    server.run(f"cd share; mkdir -p {path[:-1]}d; echo deep > {path}; docker exec docs-app-1 touch /db/rows")
    server.night()
    output = server.run("docker compose -p docs down -v; rm -r docs share; docker backup restore --yes docs", 1)
    assert "share were not restored, because their paths are too long" in output
    server.run("docker backup restore --yes --start docs")
    assert server.run("docker exec docs-app-1 cat /share/film /db/rows") == "film\n"
    assert server.run(f"restic dump latest --tag project=docs {server.folder}/share/{path}") == "deep\n"


def test_a_project_whose_backup_has_failed_comes_after_those_that_were_saved_later(server: SharedServer) -> None:
    """If its backup never ends, the others are still saved each night."""
    server.deploy("downloads", {"app": service(volumes=["./data:/data"])})
    server.deploy("wiki", {"app": service()})
    server.run("cd downloads; RESTIC_PASSWORD=wrong docker backup", 1)
    server.run("cd wiki; docker backup")
    output = server.night()
    assert output.index("Project wiki") < output.index("Project downloads")


def test_the_first_start_after_a_restore_follows_no_link_of_a_container(server: SharedServer) -> None:
    job = service(volumes=["./data/cache:/cache"])
    server.deploy("wiki", {"app": service(volumes=["./data:/data"]), "job": job})
    server.deploy("www", {"app": service(volumes=["../wiki/data/public:/www:ro"])})
    server.run("docker rm -f wiki-job-1; docker backup --all")
    script = "cd /data; rm -r *; touch rows; ln -s $PWD/root cache; ln -s $PWD/root public"
    server.run(f'docker exec wiki-app-1 sh -c "{script}"')
    server.night(code=1)
    server.run("docker rm -f wiki-app-1 www-app-1; rm -r wiki www; docker backup restore --all --yes --backup latest")
    assert "data/public is now a link" in server.run("docker start www-app-1", 1)
    server.run("rm wiki/data/public; docker start www-app-1")


def test_a_pipe_in_place_of_the_file_of_a_stopped_project_begins_a_new_group(server: SharedServer) -> None:
    server.run("echo text > share")
    server.deploy("docs", {"app": service(volumes=["../share:/docs"])})
    server.run("docker backup --all; docker stop docs-app-1; mv share hidden; mkfifo share")
    assert f"the files that have disappeared from {server.folder}/share" in server.run("docker backup --all")
    assert server.groups("docs") == [1, 1]


def test_no_image_is_restored_before_the_data_of_all_projects(server: SharedServer) -> None:
    """The registry of one project may never finish a pull."""
    for project in ("wiki", "zoo"):
        server.deploy(project, {"app": service(volumes=["./data:/data"])})
    server.night()
    output = server.run("docker rm -f wiki-app-1 zoo-app-1; rm -r wiki zoo; docker backup restore --all --yes")
    assert output.rindex("Restoring the files") < output.index("Restoring the images")
