"""`docker backup --all` saves a whole host, and `docker backup restore --all` brings it back."""

import re
from pathlib import Path

import pytest

from tests.support.backup.server import UP, service
from tests.support.backup.shared_server import SharedServer, lose_everything, shared_server
from tests.support.upgrade.shared_host import ALICE

pytestmark = [pytest.mark.root, pytest.mark.slow]
RESTORE = "docker backup restore --all --yes"


def read(server: SharedServer, project: str, *paths: str) -> list[str]:
    return server.run(f"docker exec {project}-app-1 cat {' '.join(paths)}").split()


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
        assert "former is not restored, because it no longer existed" in output and not new.run("docker ps -q")
        assert "shop is restored, and runs" in new.run(f"{RESTORE} --start")
        new.run(f"cd shop; {UP}")
        assert read(new, "managed", "/data/a") == ["kept"]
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
        output = new.run(f"{RESTORE} --start", 1)
        assert sorted(new.run("docker ps --format '{{.Names}}'").split()) == ["first-app-1", "second-app-1"]
        assert "data was not restored, because it is in the backup of writer, which could not be restored" in output
        assert "the name app already refers to a different image" in output and new.run("ls writer") == "notes\n"
        new.run("mv writer aside; RESTIC_CACHE_DIR=$PWD/cache docker backup --all")  # It has the old host's name.
        new.run(f"{RESTORE} --start")
        assert [read(new, project, "/version") for project in ("first", "second")] == [["first"], ["second"]]
        assert read(new, "reader", "/data/a") == ["row"]


def test_a_failure_stops_no_other_project_and_all_other_news_is_told_once(site: Path) -> None:
    with shared_server(site) as server:
        server.run("restic init; mkdir -p big cache")
        server.deploy("broken", {"app": service(volumes=["./data:/data"])})
        server.deploy("edited", {"app": service(volumes=["./data:/data", "../big:/big:ro"])})
        server.deploy("wiki", {"app": service(volumes=["./data:/data"])})
        server.run(
            "mv broken/data broken/moved; echo 'services: [' > edited/compose.yaml; touch big/film wiki/data/page"
        )
        assert "these projects have failed: broken." in server.night("--dry-run", 1)
        assert (server.conditions(), server.texts(), server.run("restic list snapshots")) == ({}, [], "")
        for _ in range(2):
            assert "2 of 3 projects" in server.night("--exclude big", 1)
        assert list(server.conditions()) == ["broken"]
        assert "data/page" in server.saved("wiki") and "big/film" not in server.saved("edited")
        (text,) = server.texts()
        assert "The backup of edited does not have" in text

        server.run("mv broken/moved broken/data")
        assert "--exclude" in server.night("--exclude cache").partition("WARNING")[2]
        assert (server.conditions(), server.texts()) == ({}, [text])


def test_the_files_of_a_moved_project_are_found_after_the_advice(site: Path) -> None:
    with shared_server(site) as server:
        server.deploy("wiki", {"app": service(pull_policy="never")})
        server.run("restic init; mkdir disk; mv wiki disk/")
        server.night()
        (advice,) = re.findall("run `(.*?)` in their new folder", server.texts()[0])
        server.run(f"cd disk/wiki; docker backup; {advice}")
        assert "disk/wiki/compose.yaml" in server.saved("wiki")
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
        server.engine.wait_for(lambda: "should back up new, wiki" in server.conditions().get("--all", ""))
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
        new.run("docker backup restore --yes --start reader")
        assert read(new, "reader", "/photos/a", "/music/a", "/shelf/renamed/a") == ["1", "2", "3"]


def test_a_project_is_started_after_the_one_whose_network_it_uses(site: Path) -> None:
    with shared_server(site) as old:
        old.run("restic init")
        old.deploy("vpn", {"app": service(volumes=["/state"])})
        old.deploy("client", {"app": service(network_mode="container:vpn-app-1")})
        old.night()
    lose_everything(site)

    with shared_server(site) as new:
        new.run(f"{RESTORE} --start")
        assert sorted(new.run("docker ps --format '{{.Names}}'").split()) == ["client-app-1", "vpn-app-1"]


def test_a_project_whose_restored_data_was_moved_away_is_not_started(site: Path) -> None:
    with shared_server(site) as old:
        old.run("restic init; mkdir data; echo row > data/a")
        old.deploy("shop", {"app": service(volumes=["../data:/data"])})
        old.night()
    lose_everything(site)

    with shared_server(site) as new:
        new.run(f"{RESTORE}; mv data aside")
        assert "data was restored, but is gone now" in new.run(f"{RESTORE} --start", 1) and not new.run("docker ps -q")
        new.run(f"mv aside data; {RESTORE} --start")
        assert read(new, "shop", "/data/a") == ["row"]


def test_two_compose_files_that_were_deployed_by_themselves_come_back(site: Path) -> None:
    with shared_server(site) as old:
        for name in ("one", "two"):
            old.write(f"{name}.env", f"NAME={name}")
            old.write(f"apps/{name}.yaml", {"services": {name: service(env_file=f"../{name}.env")}})
        old.run("restic init; cd apps; docker compose -f one.yaml up -d; docker compose -f two.yaml up -d")
        old.night()
    lose_everything(site)

    with shared_server(site) as new:
        new.run(f"{RESTORE} --start; cat one.env two.env")
        assert [new.run(f"docker exec apps-{n}-1 sh -c 'echo $NAME'") for n in ("one", "two")] == ["one\n", "two\n"]


def test_hard_links_in_a_library_stay_although_another_project_writes_a_part(site: Path) -> None:
    labels = {"ishmael.snapshot": "-/media"}
    with shared_server(site) as old:
        old.run(
            "restic init; mkdir -p data/{media,downloads}; echo film > data/media/a; ln data/media/a data/downloads/"
        )
        old.deploy("sorter", {"app": service(volumes=["../data:/media"], labels=labels)})
        old.deploy("player", {"app": service(volumes=["../data/media:/media"], labels=labels)})
        old.night()
    lose_everything(site)

    with shared_server(site) as new:
        new.run(RESTORE)
        assert (site / "data/media/a").samefile(site / "data/downloads/a")
