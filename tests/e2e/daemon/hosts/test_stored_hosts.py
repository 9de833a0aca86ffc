"""This engine takes over the projects, snapshots, upgrades and backups that each release has stored.

__main__.py says what such a host has.
"""

import json
import os
import re
from collections.abc import Iterator
from typing import Any

import pytest

from tests.e2e.daemon.hosts.host import FOLDER, LOGO, PAGES, SETTINGS, Host, running_host
from tests.support.guides import DOCS

pytestmark = [
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.real_processes,
    pytest.mark.skipif(os.uname().machine != "x86_64", reason="has the numbers and instructions of x86"),
]
RELEASES = sorted(path.name.removesuffix(".disk.tar.xz") for path in FOLDER.glob("*.disk.tar.xz"))
ALL_ROWS = ["first", "second", "third", "fourth"]


@pytest.fixture(params=RELEASES)
def host(request: pytest.FixtureRequest) -> Iterator[Host]:
    """A stored host after its boot, at which the restart policy has started the wiki."""
    with running_host(FOLDER / f"{request.param}.disk.tar.xz") as host:
        host.engine.wait_for(lambda: wiki_of(host)["State"]["Running"])
        yield host
        verified = host.engine.replay("verify")
        assert (verified.returncode, verified.stdout.partition(":")[0]) == (0, "intact"), verified


def wiki_of(host: Host) -> Any:
    return host.engine.json("/containers/wiki-app-1/json")


def check_wiki(host: Host, image: str, rows: list[str]) -> None:
    config = wiki_of(host)["Config"]
    assert (config["Image"], "PASSWORD=secret" in config["Env"]) == (image, True)
    assert (host.rows(PAGES), host.rows(SETTINGS), host.rows(LOGO)) == (rows, rows, ["whale"])


def test_a_stored_project_runs_and_its_snapshots_can_be_restored(host: Host) -> None:
    check_wiki(host, "wiki:2", ALL_ROWS)
    host.run("docker compose stop; docker snapshot restore @monday; docker compose start")
    check_wiki(host, "wiki:2", ["first"])

    (before_rollback,) = set(re.findall(r"@rollback-[\d-]+", host.run("docker snapshot ls")))
    pages = host.run(f"docker snapshot export wiki_pages{before_rollback} | tar -xO --wildcards '*pages'").split()
    assert pages[:4] == ["first", "second", "third", "damaged"]


def test_stored_upgrades_hold_a_version_back_and_can_be_rolled_back(host: Host) -> None:
    (condition,) = json.loads(host.engine.request("GET", "/health")[1])["Conditions"]
    assert "The upgrade of wiki has failed, and the old version works again" in condition["Cause"]
    assert re.search(r"^1 \(target\) .* kept +saved .*wiki:2", host.run("docker rollback --list wiki"), re.MULTILINE)
    assert "app has exited with code 1" in host.run("docker why wiki")

    assert "was rolled back before" in host.run("sed -i s/wiki:2/wiki:3/ compose.yaml; docker upgrade", 1)
    check_wiki(host, "wiki:2", ALL_ROWS)
    host.run("docker rollback --with-data --force wiki")
    check_wiki(host, "wiki:1", ["first", "second"])


def test_a_stored_project_gets_what_the_timer_needs_from_the_advice(host: Host) -> None:
    row = host.run("docker upgrade --all --dry-run").partition("created by Docker or by an earlier version of Ishmael")[
        2
    ]
    host.run(row.split("`")[1])
    check_wiki(host, "wiki:2", ALL_ROWS)
    assert "an earlier version" not in host.run("docker upgrade --all --dry-run")


def test_a_stored_project_comes_back_from_a_new_backup_with_its_settings(host: Host) -> None:
    before = wiki_of(host)
    host.run("restic init; docker backup; docker compose down -v; find /srv/wiki -mindepth 1 -delete")
    host.run("docker backup restore --yes --start wiki")
    check_wiki(host, "wiki:2", ALL_ROWS)
    after = wiki_of(host)
    assert after["Config"] == before["Config"] | {"Hostname": after["Id"][:12]}
    assert after["HostConfig"] == before["HostConfig"]
    assert "by an earlier version of Ishmael" in host.run("docker upgrade --all --dry-run")


def test_a_stored_removal_can_be_undone_and_a_stored_swarm_runs_a_task(host: Host) -> None:
    engine = host.engine
    host.run("docker undo drafts; docker undo draft")
    assert host.run("docker cp draft:/note - | tar -xO") == "reminder\n"
    assert host.run("docker cp draft:/data/draft - | tar -xO") == "idea\n"

    engine.wait_for(lambda: engine.cli("node", "ls", "--format", "{{.Status}}", check=False).stdout == "Ready\n")
    engine.cli("service", "scale", "--detach", "readers=1")
    engine.wait_for(lambda: engine.out("service", "logs", "--raw", "readers") == "a secret")


@pytest.mark.parametrize("release", RELEASES)
def test_a_stored_backup_of_a_host_is_restored(release: str) -> None:
    with running_host(FOLDER / f"{release}.backup.tar.xz") as host:
        assert "does not have the settings of its containers" in host.run(
            "docker backup restore --all --start --yes", 1
        )
        host.run("docker backup restore --all --yes; cd /srv/wiki && docker compose up -d --pull never --no-build")
        check_wiki(host, "wiki:2", ALL_ROWS)


def test_the_recipe_of_the_guide_restores_a_backup_of_version_0_7() -> None:
    section = (DOCS / "guides/upgrade-the-engine.md").read_text().partition("a backup of version 0.7")[2]
    (recipe,) = re.findall(r"```text\n(.*?)```", section, re.DOTALL)
    (dump_index,) = re.findall(r"index, run `(.*?)`", section)
    with running_host(FOLDER / "0.7.0.backup.tar.xz") as host:
        assert "cannot restore it" in host.run("docker backup restore --yes wiki", 1)
        host.run("mkdir /srv/wiki")
        host.run(recipe)
        for image in json.loads(host.run(dump_index))["images"]:
            for name in image["names"]:
                host.engine.cli("tag", image["image_id"], name)
        host.run("docker compose up -d")
        check_wiki(host, "wiki:1", ["first"])
