"""`docker backup --all` saves a whole host, and `docker backup restore --all` brings it back."""

import re
import time
from pathlib import Path

import pytest

from tests.support.backup.server import service, start_command
from tests.support.backup.shared_server import SharedServer, shared_server
from tests.support.upgrade.shared_host import ALICE

pytestmark = [pytest.mark.root, pytest.mark.slow]
RESTORE = "docker backup restore --all --yes"


def start_commands(output: str) -> list[str]:
    return [line.strip() for line in output.partition("Start them with:\n")[2].splitlines()]


def read(server: SharedServer, project: str, *paths: str) -> list[str]:
    return server.run(f"docker exec {project}-app-1 cat {' '.join(paths)}").split()


def lose_everything(site: Path) -> None:
    lost = site / "lost"
    lost.mkdir()
    for path in set(site.iterdir()) - {lost, site / "repository"}:
        path.rename(lost / path.name)


def test_a_host_with_two_users_and_shared_folders_comes_back(site: Path) -> None:
    with shared_server(site) as old:
        old.run("restic init; mkdir -p alice/photos pool/{db,music} DATA; echo key > etc/ishmael/ci.pub")
        old.run("echo photo > alice/photos/a; echo song > pool/music/a; echo row > pool/db/a; echo kept > DATA/a")
        old.write("alice/album.env", "WHO=alice")
        album = service(volumes=["~/photos:/photos"], env_file="~/album.env")
        old.write("alice/album/compose.yaml", {"services": {"app": album}})
        old.write("alice/album/live.yaml", {"services": {"app": {"environment": {"MODE": "live"}}}})
        old.add_home()
        old.run("cd alice/album; HOME=$(dirname $PWD) docker compose -f compose.yaml -f live.yaml up -d")
        old.write("sudo/compose.yaml", {"services": {"app": service(volumes=["~/notes:/notes"])}})
        old.run("mkdir -p bert/notes; echo note > bert/notes/a; cd sudo; HOME=$PWD/../bert docker compose up -d")
        old.deploy("files", {"app": service(volumes=["../pool:/pool"], labels={"ishmael.snapshot": "-/pool"})})
        old.deploy("player", {"app": service(volumes=["../pool/music:/music:ro"])})
        old.deploy(
            "shop",
            {"app": service(volumes=["../pool/db:/db"]), "job": service(volumes=["seed:/seed"])},
            volumes={"seed": {}},
        )
        old.run("docker exec shop-job-1 sh -c 'echo seed > /seed/a'; docker rm -f shop-job-1")
        old.deploy("managed", {"app": service(volumes=["../DATA:/data"])})
        old.deploy("former", {"app": service(volumes=["../pool/db/sub:/db"])})
        old.run("mv managed elsewhere; echo old > pool/db/sub/a; cd former; docker backup; docker compose down")
        old.run("echo new > pool/db/sub/a")
        assert "6 of 6 projects" in old.night()
    lose_everything(site)

    with shared_server(site) as new:
        assert "add `--yes`" in new.run("docker backup restore --all", 1)
        assert {path.name for path in site.iterdir()} == {"etc", "lost", "repository"}
        output = new.run(RESTORE)
        assert "former is left out" in output and "managed is restored without Compose files" in output
        assert start_commands(new.run(RESTORE)) == start_commands(output)
        new.run("\n".join(start_commands(output)))
        assert read(new, "album", "/photos/a") + read(new, "player", "/music/a") == ["photo", "song"]
        assert read(new, "sudo", "/notes/a") == ["note"]
        assert new.run("docker exec album-app-1 sh -c 'echo $WHO $MODE'") == "alice live\n"
        assert read(new, "shop", "/db/a", "/db/sub/a") == read(new, "files", "/pool/db/a", "/pool/db/sub/a")
        assert new.run("cat pool/db/sub/a DATA/a; docker exec shop-job-1 cat /seed/a").split() == [
            "new",
            "kept",
            "seed",
        ]
        assert (site / "alice/photos").stat().st_uid == ALICE
        assert new.run("ls etc/ishmael; cat etc/ishmael.restored-*/ci.pub").split() == ["daemon.json", "key"]


def test_a_restore_goes_on_past_a_refused_project_and_a_tag_with_two_images(site: Path) -> None:
    with shared_server(site) as old:
        old.run("restic init; mkdir data; echo row > data/a")
        for project in ("first", "second"):
            old.run(
                f"docker run --name new busybox sh -c 'echo {project} > /version'; docker commit new app; docker rm new"
            )
            old.deploy(project, {"app": service(image="app", pull_policy="never")})
        old.deploy("reader", {"app": service(volumes=["../data:/data:ro"])})
        old.deploy("writer", {"app": service(volumes=["../data:/data"])})
        old.night()
    lose_everything(site)

    with shared_server(site) as new:
        new.write("writer/notes", "mine")
        output = new.run(RESTORE, 1)
        assert [command.split()[1] for command in start_commands(output)] == [f"{site}/first"]
        assert "data comes from the backup of writer, which is not restored" in output
        assert new.run("ls writer") == "notes\n"
        (digest,) = re.findall(r"replace it by (\S+)\. ", output)
        new.run(f"""sed -i 's/"image": "app"/"image": "{digest}"/' second/compose.yaml; mv writer aside""")
        new.run("\n".join(start_commands(new.run(RESTORE))))
        assert [read(new, project, "/version") for project in ("first", "second")] == [["first"], ["second"]]
        assert read(new, "reader", "/data/a") == ["row"]


def test_a_failure_stops_no_other_project_and_all_other_news_is_told_once(site: Path) -> None:
    with shared_server(site) as server:
        server.run("restic init; mkdir -p big cache; docker run -d --name loner busybox sleep 1000")
        server.deploy("broken", {"app": service(volumes=["./data:/data"])})
        server.deploy("edited", {"app": service(volumes=["./data:/data", "../big:/big:ro"])})
        server.deploy("wiki", {"app": service(volumes=["./data:/data"])})
        server.run(
            "mv broken/data broken/moved; echo 'services: [' > edited/compose.yaml; touch big/film wiki/data/page"
        )
        assert "Failed: broken." in server.night("--dry-run", 1)
        assert (server.conditions(), server.texts(), server.run("restic list snapshots")) == ({}, [], "")
        for _ in range(2):
            assert "2 of 3 projects" in server.night("--exclude big", 1)
        assert list(server.conditions()) == ["broken"]
        assert "data/page" in server.saved("wiki") and "big/film" not in server.saved("edited")
        (text,) = server.texts()
        assert "The backup of edited does not have" in text and "loner is not covered" in text

        server.run("mv broken/moved broken/data")
        assert "--exclude" in server.night("--exclude cache").partition("WARNING")[2]
        assert (server.conditions(), server.texts()) == ({}, [text])


def test_the_files_of_a_moved_project_are_found_by_its_last_upgrade(site: Path) -> None:
    with shared_server(site) as server:
        server.deploy("wiki", {"app": service(pull_policy="never")})
        server.run("restic init; mkdir disk; mv wiki disk/")
        server.night()
        assert "run `docker upgrade` in their new folder" in server.texts()[0]
        server.run("cd disk/wiki; docker upgrade")
        server.deploy("added", {"app": service()})
        server.run("cd added; docker backup")
        assert re.findall("Project (.*):", server.night()) == ["wiki", "added"]  # The one that has waited longest.
        assert "disk/wiki/compose.yaml" in server.saved("wiki")


def test_a_lost_repository_and_a_missed_run_are_one_warning_for_all_projects(site: Path) -> None:
    with shared_server(site) as server:
        server.deploy("wiki", {"app": service()})
        server.night(code=1)
        assert server.conditions().keys() == {"--all"}
        server.run("restic init")
        server.night("--every 1h")
        assert server.conditions() == {}
        server.night("--every 1s")
        server.deploy("new", {"app": service()})
        server.engine.wait_for(lambda: "should save new, wiki" in server.conditions().get("--all", ""))
        server.run("docker backup reset --all")
        assert server.conditions() == {}


def test_a_project_saves_what_it_reads_unless_another_backup_really_has_it(site: Path) -> None:
    with shared_server(site) as old:
        old.run("restic init; mkdir -p home/photos pool/music shelf/renamed")
        old.run("echo 1 > home/photos/a; echo 2 > pool/music/a; echo 3 > shelf/renamed/a")
        old.deploy("home", {"app": service()})
        old.deploy("files", {"app": service(volumes=["../pool:/pool"])})
        old.deploy("shelf/renamed", {"app": service()})
        old.run("mv shelf/renamed/compose.yaml shelf/renamed/stack.yaml")
        mounts = ["../home/photos:/photos:ro", "../pool/music:/music:ro", "../shelf:/shelf:ro"]
        old.deploy("reader", {"app": service(volumes=mounts)})
        old.run(f"docker backup --all --exclude {site}/pool")
    lose_everything(site)

    with shared_server(site) as new:
        new.run(start_command(new.run("docker backup restore --yes reader")))
        assert read(new, "reader", "/photos/a", "/music/a", "/shelf/renamed/a") == ["1", "2", "3"]


def test_a_project_is_started_after_the_one_whose_network_it_uses(site: Path) -> None:
    with shared_server(site) as old:
        old.run("restic init")
        old.deploy("vpn", {"app": service(volumes=["/state"])})
        old.deploy("client", {"app": service(network_mode="container:vpn-app-1")})
        old.night()
    lose_everything(site)

    with shared_server(site) as new:
        new.run("\n".join(start_commands(new.run(RESTORE))))
        assert sorted(new.run("docker ps --format '{{.Names}}'").split()) == ["client-app-1", "vpn-app-1"]


def test_a_project_whose_restored_data_was_moved_away_gets_no_start_command(site: Path) -> None:
    with shared_server(site) as old:
        old.run("restic init; mkdir data; echo row > data/a")
        old.deploy("shop", {"app": service(volumes=["../data:/data"])})
        old.write("shop/notes", "The folder has more than the Compose file, so it is not restored twice.")
        old.night()
    lose_everything(site)

    with shared_server(site) as new:
        new.run(f"{RESTORE}; mv data aside")
        output = new.run(RESTORE, 1)
        assert "data was restored, but is gone now" in output and not start_commands(output)
        assert start_commands(new.run(f"mv aside data; {RESTORE}"))


def test_a_second_compose_file_that_was_deployed_by_itself_is_named(site: Path) -> None:
    with shared_server(site) as server:
        for name in ("one", "two"):
            server.write(f"apps/{name}.yaml", {"services": {name: service()}})
        server.run("restic init; cd apps; docker compose -f one.yaml up -d; docker compose -f two.yaml up -d")
        assert ".yaml names (it was deployed by a command of its own)" in server.night()


def test_an_override_that_was_dropped_is_not_in_the_start_command(site: Path) -> None:
    with shared_server(site) as old:
        old.write(
            "shop/compose.yaml", {"services": {"app": service(pull_policy="never"), "db": service(pull_policy="never")}}
        )
        old.write("shop/debug.yaml", {"services": {"app": {"environment": ["AUTH=none"]}}})
        old.run("restic init; cd shop; docker compose -f compose.yaml -f debug.yaml up -d")
        created_s = max(row["Created"] for row in old.engine.json("/containers/json"))
        old.engine.wait_for(lambda: time.time() >= created_s + 1)  # Lists have the age of a container in seconds.
        old.run("cd shop; docker upgrade -f compose.yaml")
        old.night()
    lose_everything(site)

    with shared_server(site) as new:
        (command,) = start_commands(new.run(RESTORE))
        assert "debug.yaml" not in command
