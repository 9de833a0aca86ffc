"""A restore overwrites nothing, and can be repeated."""

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.backup.server import RESTORE, START, UP, Server, running_server, service
from tests.support.engine import COMMAND_S
from tests.support.images import busybox_layer, image_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry
from tests.support.trees import describe_tree

pytestmark = [pytest.mark.root, pytest.mark.slow]
READ = "docker exec shop-app-1 cat /data/rows /db/rows /media/photo"


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    """A server with a running project and its backup."""
    mounts = ["./data:/data", "db:/db", "./media:/media", "/etc/passwd:/users:ro"]
    with running_server(tmp_path) as server:
        server.run("restic init")
        server.deploy(
            "shop", {"app": service(volumes=mounts, labels={"ishmael.snapshot": "-/media"})}, volumes={"db": {}}
        )
        server.run("docker exec shop-app-1 sh -c 'echo 1 > /data/rows; echo 2 > /db/rows; echo 3 > /media/photo'")
        assert "Not saved: /etc/passwd (a system path)." in server.run("cd shop; docker backup")
        yield server


def restore(server: Server, options: str = "") -> list[str]:
    server.run(f"{START} {options}")
    return server.run(READ).split()


def test_each_refusal_has_a_remedy_that_works(server: Server, tmp_path: Path) -> None:
    server.run("echo survived > shop/media/photo")
    refusal = server.run(RESTORE, 1)
    commands = ("docker compose -p shop down", "docker volume rm shop_db")
    for advice in (*commands, f"--folder {tmp_path}/shop/media=", f"--folder {tmp_path}/shop/data="):
        assert f"`{advice}`" in refusal
    server.run("; ".join((*commands, "mv shop/data away")))
    assert restore(server, "--folder shop/media=") == ["1", "2", "survived"]

    server.run("docker exec shop-app-1 sh -c 'echo newer > /db/rows'; docker compose -p shop down; mv shop lost")
    assert restore(server, "--folder shop_db=") == ["1", "newer", "3"]


def test_a_restore_asks_once(server: Server, tmp_path: Path) -> None:
    server.run("docker compose -p shop down -v; mv shop lost")
    assert "add `--yes`" in server.run("docker backup restore shop", 1)
    ask = "script -qec 'docker backup restore shop' /dev/null"
    assert "Restore it? [y/N]" in server.run(f"echo n | {ask}", 1) and not (tmp_path / "shop").exists()
    server.run(f"echo y | {ask}")
    assert (tmp_path / "shop/data/rows").read_text() == "1\n"


def test_kept_folders_parents_and_links_do_not_change(tmp_path: Path) -> None:
    mounts = ["../pool/[films]:/films:ro", "../pool/[films]/index/db:/db", "../pool/key:/key:ro"]
    with running_server(tmp_path) as server:
        server.run(
            "restic init; mkdir -p pool/[films]/index/db; cd pool; echo old | tee key [films]/{one,index/db/rows}"
        )
        server.deploy("shop", {"app": service(volumes=mounts)})
        server.run("""
            cd shop; docker backup; docker compose down; cd ..; rm -r shop pool
            mkdir -p disk/[films]/index; echo new | tee disk/key disk/[films]/two; chown -R 33 disk; ln -s disk pool
        """)
        assert "[films] already exists, but some files of the backup are missing from it" in server.run(RESTORE, 1)
        server.run("touch disk/[films]/one")
        before = describe_tree(tmp_path / "disk", times=False)
        output = server.run(RESTORE)
        assert output.count("kept as it is (it has files, and the project only reads it)") == 2
        after = describe_tree(tmp_path / "disk", times=False)
        assert {name: after[name] for name in after if "index/db" not in name} == before
        server.run(f"cd shop; {UP}")
        assert server.run("docker exec shop-app-1 cat /db/rows /films/two /key; readlink pool").split() == [
            "old",
            "new",
            "new",
            "disk",
        ]


def test_what_a_project_mounts_from_its_kept_folder_is_restored(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:
        server.run("restic init; mkdir -p shop/site; echo page > shop/site/index; echo listen > shop/settings")
        server.deploy("shop", {"app": service(volumes=["./site:/site:ro", "./settings:/settings:ro"])})
        server.run("cd shop; docker backup; docker compose down; rm -r *; touch .bashrc")
        server.run(f"{START} --folder {tmp_path}/shop=")
        assert server.run("docker exec shop-app-1 cat /site/index /settings").split() == ["page", "listen"]


def test_a_job_whose_container_was_removed_gets_its_image_back_or_is_named(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:
        server.run("restic init")
        server.engine.post("/images/load?quiet=1", image_of(busybox_layer(), Cmd=["job"]).docker_archive("job:latest"))
        app = service(depends_on={"job": {"condition": "service_completed_successfully"}})
        server.deploy("shop", {"app": app, "job": {"image": "job", "command": ["true"]}})
        server.run("cd shop; docker rm shop-job-1; docker backup; docker rmi job")
        assert "the image job (it is not on this host" in server.run("cd shop; docker backup")

        server.run("cd shop; docker compose down; cd ..; mv shop lost")
        first = json.loads(server.run("restic snapshots --json"))[0]["short_id"]
        server.run(f"{RESTORE} --backup {first}; cd shop; {UP}")
        assert server.run("docker wait shop-job-1").strip() == "0"


@pytest.mark.parametrize("settings", [{}, {"ipv4_address": "10.77.0.9"}], ids=["any address", "fixed address"])
def test_a_network_whose_subnet_is_taken_gets_another_if_it_can(tmp_path: Path, settings: dict[str, str]) -> None:
    with running_server(tmp_path) as server:
        server.run("restic init; docker network create --subnet 10.77.0.0/24 proxy")
        server.deploy("shop", {"app": service(networks={"proxy": settings})}, networks={"proxy": {"external": True}})
        server.run("cd shop; docker backup; docker compose down; cd ..; mv shop lost; docker network rm proxy")
        server.run("docker network create --subnet 10.77.0.0/16 other")
        if settings:
            assert "must keep that subnet. Remove the other network" in server.run(RESTORE, 1)
            server.run("docker network rm other")
        assert ("proxy gets a new subnet" in server.run(START)) != bool(settings)


def test_a_container_gets_its_image_although_the_name_means_another(server: Server) -> None:
    server.run("docker compose -p shop down -v; mv shop lost")
    inspect = "docker inspect -f '{{.Id}}' busybox"
    former_id = server.run(inspect)
    server.engine.request(
        "POST", "/images/load?quiet=1", image_of(busybox_layer(), Cmd=["new"]).docker_archive("busybox:latest")
    )
    assert "the name busybox already refers to a different image" in server.run(START)
    assert server.run("docker inspect -f '{{.Image}}' shop-app-1") == former_id != server.run(inspect)


def test_what_a_service_without_a_container_needs_is_saved_or_named(tmp_path: Path) -> None:
    job = {"image": "busybox", "command": ["cat", "/run/secrets/key"], "secrets": ["key"]}
    tool = {"image": "busybox", "profiles": ["tools"], "volumes": [f"{tmp_path}/certificates:/c", "./own:/own"]}
    app = service(volumes=["/uploads"], depends_on={"job": {"condition": "service_completed_successfully"}})
    with running_server(tmp_path) as server:
        server.run("restic init; mkdir -p certificates shop/own; echo hush > key")
        server.deploy("shop", {"app": app, "job": job, "tool": tool}, secrets={"key": {"file": f"{tmp_path}/key"}})
        report = server.run("cd shop; docker rm shop-job-1; docker backup")
        assert f"Also not saved: {tmp_path}/certificates (mounted by tool, which has no container).\n" in report

        server.run("cd shop; docker compose down -v; cd ..; mv shop lost; rm key")
        server.run(f"{RESTORE}; cd shop; {UP}")
        assert server.run("docker logs shop-job-1") == "hush\n"


def test_a_removed_job_does_not_get_the_image_that_was_rolled_back(tmp_path: Path) -> None:
    def release(program: str) -> None:
        archive = image_of(busybox_layer(), Cmd=[program]).docker_archive("job:latest")
        server.engine.request("POST", "/images/load?quiet=1", archive)

    app = service(pull_policy="never", depends_on={"job": {"condition": "service_completed_successfully"}})
    with running_server(tmp_path) as server:
        release("true")
        server.deploy("shop", {"app": app, "job": {"image": "job", "pull_policy": "never"}})
        release("false")
        server.run("restic init; cd shop; docker upgrade", 3)
        release("false")  # The rollback has put the tag back. A pull would move it again.
        report = server.run("cd shop; docker rm shop-job-1; docker backup")
        assert (
            "These images are saved in full: busybox.\n" in report
            and "the image job (it is not on this host, or its version was rolled back)" in report
        )


def test_an_older_backup_goes_to_another_folder(server: Server) -> None:
    server.run("cd shop; echo newer > data/rows; docker backup; docker compose down -v")
    older = json.loads(server.run("restic snapshots --json"))[0]["short_id"]
    assert restore(server, f"--backup {older} --to other") == ["1", "2", "3"]
    assert "add `-p shop`" in server.run("cd other; docker backup", 1)
    assert "/other, " in server.run("docker backup -p shop").partition("are copied while they are in use")[2]
    assert server.conditions() == {}


@pytest.mark.parametrize("remedy", ["registry", "copy", "another image"])
def test_the_data_comes_back_without_the_registry(tmp_path: Path, remedy: str) -> None:
    image = "127.0.0.1:5000/app"
    with running_server(tmp_path) as server, standing_in(server.engine.name):
        with running_registry(tmp_path / "hub", port=5000) as registry:
            registry.push("app", "latest", image_of(busybox_layer(), Cmd=["app"]))
            server.deploy("shop", {"app": service(image=image, volumes=["./data:/data", "/anonymous"])})
        server.run("restic init; docker exec shop-app-1 sh -c 'echo 1 > /data/rows; echo 2 > /anonymous/rows'")
        server.run(f"docker save -o copy {image}; cd shop; docker backup")
        server.run("docker compose -p shop down -v --rmi all; docker undo --forget --all; mv shop lost")
        output = server.run(f"{RESTORE} --backup latest", 1)
        assert "The files and data of shop are restored" in output
        with running_registry(tmp_path / "hub", port=5000):
            pull = output.partition("and then `")[2].partition("`")[0]
            another = f"sed -i s,{image},busybox, shop/compose.yaml"
            server.run({"registry": pull, "copy": "docker load -i copy", "another image": another}[remedy])
        server.run(f"cd shop; {UP}" if remedy == "another image" else START)
        assert server.run("docker exec shop-app-1 cat /data/rows /anonymous/rows").split() == ["1", "2"]


def test_empty_disks_may_be_mounted_inside_a_folder_of_media(server: Server, tmp_path: Path) -> None:
    server.run("cd shop; mkdir media/films; echo 4 > media/films/one; docker backup; docker compose down -v")
    server.run("mv shop lost; mkdir -p shop/media/films disk/lost+found; mount --bind disk shop/media/films")
    try:
        server.run(RESTORE)
    finally:
        server.run("umount shop/media/films")
    assert (tmp_path / "disk/one").read_text() == "4\n"


def test_an_interrupted_restore_keeps_the_project_from_starting_and_is_repeated(server: Server, tmp_path: Path) -> None:
    server.run("docker compose -p shop down -v; mv shop lost")
    gate = server.slow_down("--sparse")
    process = server.start(f"exec {RESTORE}")
    server.engine.wait_for(gate.read_text, COMMAND_S)
    os.killpg(process.pid, signal.SIGKILL)
    server.finish(process, -signal.SIGKILL)
    gate.unlink()
    server.engine.restart()
    assert "has not finished" in server.run("cp lost/compose.yaml shop; cd shop; docker compose up -d", 1)

    library = "mv shop/media half; mkdir shop/media; echo other > shop/media/photo"
    assert f"{tmp_path}/shop/media is not empty" in server.run(f"{library}; {RESTORE}", 1)
    server.run("rm -r shop/media; mv half shop/media")
    assert restore(server) == ["1", "2", "3"]


def test_a_system_file_that_the_new_host_lacks_is_named_before_the_start(tmp_path: Path) -> None:
    """The tests have a mount namespace of their own, so the machine's folder stays as it is."""
    with running_server(tmp_path) as server:
        server.run("restic init; mount -t tmpfs none /usr/local/games")
        try:
            server.run("echo settings > /usr/local/games/app.conf")
            server.deploy("shop", {"app": service(volumes=["/usr/local/games/app.conf:/app.conf:ro"])})
            server.run("cd shop; docker backup; docker compose down; cd ..; mv shop lost; rm /usr/local/games/app.conf")
            assert "/usr/local/games/app.conf. Create that file" in server.run(RESTORE, 1)
        finally:
            server.run("umount /usr/local/games")


def test_a_plain_container_with_the_label_of_the_project_does_not_prevent_its_restore(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:
        server.deploy("shop", {"app": service()})
        server.run("restic init; cd shop; docker backup; docker compose down; cd ..; mv shop lost")
        server.run(f"docker create --label com.docker.compose.project=shop busybox; {RESTORE}")


def test_a_container_gets_its_data_although_a_link_of_the_old_host_is_a_folder_here(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:
        server.run("restic init; mkdir -p disk/srv/data; ln -s disk/srv srv; echo row > srv/data/rows")
        server.deploy("shop", {"app": service(volumes=[f"{tmp_path}/srv/data:/data"])})
        server.run("cd shop; docker backup; docker compose down; cd ..; rm -r shop disk srv; mkdir srv")
        assert f"the data that was in {tmp_path}/srv/data is now in {tmp_path}/disk/srv/data" in server.run(START)
        assert server.run("docker exec shop-app-1 cat /data/rows") == "row\n"


def test_each_kind_of_bind_follows_its_folder(tmp_path: Path) -> None:
    bound = {"driver_opts": {"type": "none", "o": "bind", "device": f"{tmp_path}/pool/c"}}
    mounts = ["../pool/a/:/a", {"type": "bind", "source": "../pool/b", "target": "/b"}, "bound:/c"]
    with running_server(tmp_path) as server:
        server.run("restic init; mkdir -p pool/{a,b,c}; for name in a b c; do echo $name > pool/$name/rows; done")
        server.deploy("shop", {"app": service(volumes=mounts)}, volumes={"bound": bound})
        server.run("cd shop; docker backup; docker compose down -v; cd ..; rm -r shop pool")
        server.run(" ".join([START, *(f"--folder $PWD/pool/{name}=$PWD/disk/{name}" for name in "abc")]))
        assert server.run("docker exec shop-app-1 cat /a/rows /b/rows /c/rows").split() == ["a", "b", "c"]
        assert not (tmp_path / "pool").exists()


def test_a_restored_project_waits_for_its_start_through_a_prune_and_a_boot(tmp_path: Path) -> None:
    app = service(restart="always", volumes=["/uploads"], configs=["inline"])
    with running_server(tmp_path) as server:
        server.deploy("shop", {"app": app}, configs={"inline": {"content": "settings"}})
        server.run("restic init; docker exec shop-app-1 sh -c 'echo photo > /uploads/a'; cd shop; docker backup")
        server.run(f"docker compose -p shop down -v; rm -r shop; {RESTORE}; docker system prune -af --volumes")
        server.engine.restart()
        assert server.run("docker ps -a --format '{{.State}}'") == "created\n"
        server.run(START)
        assert server.run("docker exec shop-app-1 cat /uploads/a /inline") == "photo\nsettings"
        assert "The project shop exists" in server.run(RESTORE, 1)


def test_a_start_keeps_the_order_runs_only_awaited_jobs_and_names_what_fails(tmp_path: Path) -> None:
    def noting(name: str, script: str = "", **settings: object) -> dict:
        return service(f"sleep 0.3; echo {name} >> /log/starts; {script}", volumes=["./log:/log"], **settings)

    check = {"test": "test -e /dev/ready", "interval": "200ms", "retries": 1000}
    services = {
        "db": noting("db", "touch /dev/ready", healthcheck=check),
        "job": noting("job", "exit", depends_on={"db": {"condition": "service_healthy"}}),
        "app": noting("app", depends_on={"job": {"condition": "service_completed_successfully"}}),
        "seed": noting("seed", "exit", profiles=["once"]),
        "fragile": service("[ ! -e /log/broken ] || exit 3", volumes=["./log:/log"]),
    }
    with running_server(tmp_path) as server:
        server.deploy("shop", services)
        server.engine.wait_for(lambda: "app" in (tmp_path / "shop/log/starts").read_text())
        server.run("restic init; cd shop; docker compose up seed; rm log/starts; touch log/broken; docker backup")
        server.run("docker compose -p shop down --remove-orphans; rm -r shop")
        assert "shop-fragile-1: it has exited with code 3" in server.run(START, 1)
        server.engine.wait_for(lambda: (tmp_path / "shop/log/starts").read_text().split() == ["db", "job", "app"])
