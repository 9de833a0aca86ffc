"""Where a restore writes, what it keeps, and what it refuses (docs/guides/project-backups.md)."""

import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from engine.cli.plugins.backup.index import Deployment, Image, Index, SavedVolume
from engine.cli.plugins.backup.objects import describe_images
from engine.cli.plugins.backup.paths import exclusions
from engine.cli.plugins.backup.places import create_link, is_free, write
from engine.cli.plugins.backup.plan import (
    Choices,
    Found,
    Layout,
    RestorePlan,
    check_choices,
    lay_out,
    plan_restore,
    relocate,
    share_out,
)
from engine.cli.plugins.backup.restore_run import in_order_of_names
from engine.cli.plugins.client import CommandError
from engine.formats.project.inventory import Kind, Label, Mount, Purpose
from engine.planning.project.inventory import ProjectFacts, SourceFacts, classify


def mounted(kind: Kind, *, is_writable: bool, label: Label = Label.NONE, **more: Mapping[str, str]) -> SourceFacts:
    return SourceFacts(
        kind, mounts=(Mount(service="app", path="/", source="", is_writable=is_writable, label=label),), **more
    )


SOURCES = {
    "/srv/shop": SourceFacts(Kind.FOLDER, links={"/SHOP": "/srv/shop"}),
    "/srv/shop/compose.yaml": SourceFacts(Kind.FILE),
    "/srv/shop/db": mounted(Kind.FOLDER, is_writable=True),
    "/srv/shop/media": mounted(Kind.FOLDER, is_writable=True, label=Label.LEAVE_OUT),
    "/films": mounted(Kind.FOLDER, is_writable=False),
    "keys": mounted(Kind.VOLUME, is_writable=False),
    "shop_db": mounted(Kind.VOLUME, is_writable=True),
}
INDEX = Index(
    inventory=classify(
        ProjectFacts("shop", Purpose.BACKUP, ("app",), SOURCES, "/srv/shop", ["/srv/shop/compose.yaml"])
    ),
    deployment=Deployment(folder="/SHOP", files=("/SHOP/compose.yaml",)),
    volumes={name: SavedVolume(path=f"/old/{name}/_data", settings={}) for name in ("keys", "shop_db")},
)


def layout_of(choices: Choices) -> Layout:
    return lay_out(INDEX, "1" * 64, choices, lambda path: path.replace("/opt/", "/disk/"))


def plan_of(found: Mapping[str, Found], choices: Choices) -> RestorePlan:
    return plan_restore(layout_of(choices), dict.fromkeys(SOURCES, Found.FREE) | dict(found))


@pytest.mark.parametrize(
    ("source", "found", "result"),
    [
        ("/srv/shop/db", Found.FREE, "restored"),
        ("/srv/shop/db", Found.TAKEN, "restored"),
        ("/srv/shop/db", Found.OCCUPIED, "refused"),
        ("/srv/shop/media", Found.OCCUPIED, "refused"),
        ("/srv/shop", Found.OCCUPIED, "refused"),
        ("/srv/shop/compose.yaml", Found.EQUAL, "kept"),
        ("/srv/shop/compose.yaml", Found.OCCUPIED, "refused"),
        ("/films", Found.OCCUPIED, "kept"),
        ("/films", Found.PARTIAL, "refused"),
        ("keys", Found.EMPTY, "restored"),
        ("keys", Found.OCCUPIED, "kept"),
        ("shop_db", Found.EMPTY, "refused"),
    ],
)
def test_nothing_that_exists_is_overwritten(source: str, found: Found, result: str) -> None:
    plan = plan_of({source: found}, Choices())
    assert len(plan.restored) == len(SOURCES) - (result != "restored")
    assert [place.destination for place, _ in plan.kept] == [source] * (result == "kept")
    assert [f"--folder {source}=`" in refusal for refusal in plan.refusals] == [True] * (result == "refused")


def test_what_lies_in_a_kept_folder_is_restored_by_itself() -> None:
    plan = plan_of({"/srv/shop": Found.OCCUPIED}, Choices({"/srv/shop": ""}))
    assert ({place.destination for place in plan.restored}, plan.refusals) == (SOURCES.keys() - {"/srv/shop"}, [])


def test_what_lies_in_a_folder_moves_with_it() -> None:
    layout = layout_of(Choices({"/srv/shop/media": "/media"}, to="/opt/shop"))
    moved = {place.saved_path: place.destination for place in layout.places if place.saved_path != place.destination}
    assert moved == {
        "/srv/shop": "/disk/shop",
        "/srv/shop/compose.yaml": "/disk/shop/compose.yaml",
        "/srv/shop/db": "/disk/shop/db",
        "/srv/shop/media": "/media",
        "/old/keys/_data": "keys",
        "/old/shop_db/_data": "shop_db",
    }
    assert relocate(layout.moves, "/SHOP/compose.yaml") == "/opt/shop/compose.yaml"
    assert (layout.links, layout_of(Choices()).links) == ({}, {"/SHOP": "/srv/shop"})
    assert layout.key != layout_of(Choices()).key


@pytest.mark.parametrize("folders", [{"/unknown": ""}, {"/films": "/srv/shop/db"}])
def test_an_unknown_source_and_two_sources_in_one_place_are_errors(folders: dict[str, str]) -> None:
    with pytest.raises(CommandError):
        check_choices([INDEX], Choices(folders))
        layout_of(Choices(folders))


def shared_out(*outdated: str, **projects: Mapping[str, SourceFacts]) -> dict[str, tuple[list[str], list[str]]]:
    """Return what each project's backup restores, and what it skips. The oldest backup is the first."""
    inventories = {name: classify(ProjectFacts(name, Purpose.BACKUP, (), found)) for name, found in projects.items()}
    layouts = {
        name: lay_out(Index(inventory=inventory, deployment=None), "1", Choices(), str)
        for name, inventory in inventories.items()
    }
    free = {source: Found.FREE for sources in projects.values() for source in sources}
    plans = {name: plan_restore(layout, free) for name, layout in share_out(layouts, outdated).items()}
    return {
        name: (
            [place.saved_path for place in plan.restored],
            [*(place.saved_path for place in plan.supplied), *(shared.saved_path for shared in plan.passed_over)],
        )
        for name, plan in plans.items()
    }


WRITTEN, READ = mounted(Kind.FOLDER, is_writable=True), mounted(Kind.FOLDER, is_writable=False)
LEFT_OUT = mounted(Kind.FOLDER, is_writable=True, label=Label.LEAVE_OUT)


@pytest.mark.parametrize(
    ("older", "newer", "winner"),
    [(WRITTEN, LEFT_OUT, "older"), (LEFT_OUT, READ, "older"), (READ, READ, "newer"), (WRITTEN, WRITTEN, "newer")],
)
def test_a_folder_of_two_projects_comes_from_one_backup(older: SourceFacts, newer: SourceFacts, winner: str) -> None:
    results = shared_out(older={"/data": older}, newer={"/data": newer})
    assert results == {name: (["/data"], []) if name == winner else ([], ["/data"]) for name in results}


def test_a_path_comes_from_the_innermost_place() -> None:
    results = shared_out(
        inner={"/pool/a": LEFT_OUT}, outer={"/pool": WRITTEN, "/pool/a/b": READ}, deep={"/pool/a/c": WRITTEN}
    )
    assert results == {
        "inner": (["/pool/a"], ["/pool/a/c"]),
        "outer": (["/pool"], ["/pool/a"]),
        "deep": (["/pool/a/c"], []),
    }


@pytest.mark.parametrize("outer", [LEFT_OUT, READ])
def test_a_copy_inside_another_comes_from_the_outer_one(outer: SourceFacts) -> None:
    results = shared_out(outer={"/data": outer}, inner={"/data/media": LEFT_OUT})
    assert results == {"outer": (["/data"], []), "inner": ([], ["/data/media"])}


def test_a_file_that_another_project_only_reads_comes_from_the_snapshot_of_its_database() -> None:
    results = shared_out(shop={"/db": WRITTEN}, report={"/db/rows": mounted(Kind.FILE, is_writable=False)})
    assert results == {"shop": (["/db"], []), "report": ([], ["/db/rows"])}


def test_an_option_for_another_project_does_not_make_a_repeated_restore_a_new_one() -> None:
    keys = [layout_of(Choices(folders)).key for folders in ({}, {"/elsewhere": ""}, {"/films": ""})]
    assert keys[0] == keys[1] != keys[2]


def test_patterns_open_the_way_to_a_wanted_path_inside_a_skipped_one() -> None:
    skipped, wanted = ["/a/[kept]", "/a/[kept]/b/c/cache", "/a/log*"], ["/a", "/a/[kept]/b/c"]
    assert exclusions(skipped, wanted) == [
        r"!/a/\[kept]",
        r"/a/\[kept]/*",
        r"!/a/\[kept]/b",
        r"/a/\[kept]/b/*",
        r"!/a/\[kept]/b/c",
        r"/a/\[kept]/b/c/cache",
        r"/a/log\*",
    ]


def test_a_name_goes_to_the_image_that_most_projects_ran() -> None:
    ids = {"stale": "1", "wiki": "2", "shop": "2"}
    images = {name: [Image(image_id=key, names=["redis"], digest="", platform="")] for name, key in ids.items()}
    assert in_order_of_names(images) == ["wiki", "shop", "stale"]


def test_a_link_is_not_created_behind_one_that_the_restored_data_has(tmp_path: Path) -> None:
    (tmp_path / "host").mkdir()
    (tmp_path / "restored").symlink_to("host")
    with pytest.raises(CommandError, match="is a link"):
        create_link(f"{tmp_path}/restored/plugins", "/data", {})
    assert not list((tmp_path / "host").iterdir())


def test_deeply_nested_empty_folders_are_free(tmp_path: Path) -> None:
    subprocess.run(["mkdir", "-p", "d/" * 1500], cwd=tmp_path, check=True)
    try:
        assert is_free(str(tmp_path), ())
    finally:
        subprocess.run(["rm", "-r", tmp_path / "d"], check=True)


def test_a_single_file_is_not_written_behind_a_link_that_has_appeared_meanwhile(tmp_path: Path) -> None:
    for folder in ("data", "host"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "file").write_text(folder)

    def restore(_namespace: object, _snapshot: str, target: str, *_: object) -> None:
        os.mkdir(target)
        Path(target, "saved").write_text("restored")
        (tmp_path / "data").rename(tmp_path / "moved")
        (tmp_path / "data").symlink_to("host")

    with patch("engine.cli.plugins.backup.places.mount_namespace"), pytest.raises(CommandError, match="is a link"):
        write(Mock(restore=restore), "1", {"/saved": f"{tmp_path}/data/file"}, (), str(tmp_path))
    assert (tmp_path / "host/file").read_text() == "host"


@pytest.mark.parametrize(
    ("inner", "outer", "is_superseded"),
    [(LEFT_OUT, LEFT_OUT, True), (WRITTEN, WRITTEN, True), (WRITTEN, LEFT_OUT, False)],
)
def test_a_shared_folder_does_not_come_from_a_project_whose_backups_have_been_failing(
    inner: SourceFacts, outer: SourceFacts, is_superseded: bool
) -> None:
    plans = shared_out("failing", failing={"/media/new": inner}, library={"/media": outer})
    assert plans["library"] == (["/media"], [] if is_superseded else ["/media/new"])
    assert plans["failing"][0] == ([] if is_superseded else ["/media/new"])


def test_a_new_home_folder_is_free_until_a_file_is_edited(tmp_path: Path) -> None:
    shutil.copy("/etc/skel/.bashrc", tmp_path)
    assert is_free(str(tmp_path), ())
    (tmp_path / ".bashrc").write_text("mine")
    assert not is_free(str(tmp_path), ())


@pytest.mark.parametrize("name", ["registry:5000/wiki", "registry:5000/wiki:1.2", "registry:5000/wiki@sha256:1"])
def test_an_image_of_two_repositories_is_saved_by_its_digest_in_the_one_that_the_project_names(name: str) -> None:
    repositories = ["registry:5000/dns", "registry:5000/wiki"]
    client = Mock()
    client.json.return_value = {
        "Os": "linux",
        "Architecture": "amd64",
        "RepoDigests": [f"{repository}@sha256:1" for repository in repositories],
        "Identity": {"Pull": [{"Repository": repository} for repository in repositories]},
    }
    (image,) = describe_images(client, [], {name: "sha256:2"})
    assert image.digest == "registry:5000/wiki@sha256:1"
