"""Each file that a project can reach is saved exactly once, or named (docs/reference/project-data.md)."""

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from engine.aggregates.values.container.config import HostConfig, RestartPolicy
from engine.aggregates.values.volume.path_info import Zone
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.volume.folders import examine
from engine.formats.project.inventory import Category, Inventory, Kind, Method, Mount, Obstacle, Purpose
from engine.formats.project.listing import describe
from engine.operations.project.survey import ProjectSurveyor, SurveyRequest
from engine.planning.project.backup_scopes import backup_scopes, left_out
from engine.planning.project.inventory import ProjectFacts, SourceFacts, classify
from engine.planning.project.refusals import undecided
from engine.projections.views import Views
from tests.unit.planning.data.objects import EXITED, container, mount, put, service, volume

DAY_NS = 86_400 * 10**9
NOW_NS = 10 * DAY_NS
FOLDERS = ("shop", "shop/data", "shop/data/media", "shop/data/media/index", "shop/data-2", "disk", "disk/photos")
LINKS = {"DATA": "shop/data", "shop/data/photos": "disk/photos", "disk/back": "shop/data/media", "conf": "disk/file"}
SOURCES = (*FOLDERS, *LINKS, "DATA/media", "DATA/photos", "shop/file", "shop/data/file", "disk/back/index", "missing")


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("host").resolve()
    for folder in FOLDERS:
        (root / folder).mkdir()
        (root / folder / "file").touch()
    for link, target in LINKS.items():
        (root / link).symlink_to(root / target)
    return root


def inventory_of(request: SurveyRequest, views: Views) -> Inventory:
    """Survey real folders, and decode the inventory as a client does."""
    files = AsyncMock()
    files.examine.side_effect = lambda path, real_path: examine(path, real_path, ["/engine"], "/engine/volumes")
    files.paths_without_data.return_value = ()
    store = Mock(views=views, clock=Mock(now_ns=lambda: NOW_NS))
    without_companions = AsyncMock(**{"find_companion.return_value": "", "find_journal.return_value": ""})
    paths = Mock(resolve=user_paths.resolve)
    surveyor = ProjectSurveyor(store, Mock(), without_companions, files, paths, without_companions)
    inventory = trio.run(surveyor.survey, request).inventory
    return msgspec.json.decode(msgspec.json.encode(inventory), type=Inventory)


def copies_of(inventory: Inventory, file: Path) -> Iterator[Method]:
    """Yield the method of each snapshot and copy that would have a file."""
    for method in (Method.SNAPSHOT, Method.COPY):
        for tree in inventory.trees(method):
            holes = (tree.source + hole for hole in inventory.relative_holes(tree))
            if file.is_relative_to(tree.source) and not any(map(file.is_relative_to, holes)):
                yield method


@given(
    mounts=st.lists(st.tuples(st.sampled_from(SOURCES), st.booleans(), st.sampled_from(("", "", "-"))), max_size=6),
    purpose=st.sampled_from(Purpose),
    data=st.data(),
)
def test_each_file_is_saved_once_or_named(
    host: Path, mounts: Sequence[tuple[str, bool, str]], purpose: Purpose, data: st.DataObject
) -> None:
    views = Views.empty(Mock())
    for number, (source, is_writable, sign) in enumerate(mounts):
        labels = service(f"service{number}") | ({"ishmael.snapshot": "-/data"} if sign else {})
        put(views, container(f"app{number}", labels, mounts=(mount(str(host / source), rw=is_writable),)))
    is_backup = purpose is Purpose.BACKUP
    sources = [str(host / source) for source, _, _ in mounts]
    excluded = data.draw(st.lists(st.sampled_from(sources), max_size=2)) if sources and is_backup else []
    inventory = inventory_of(SurveyRequest("shop", purpose, {}, (), str(host / "shop"), excluded), views)
    heading = "A rollback will not restore " if purpose is Purpose.UPGRADE else "Not saved: "
    not_saved = "".join(line for line in describe(inventory) if line.startswith(heading))
    waived = [os.path.realpath(path) for path in (*excluded, *(host / source for source, _, sign in mounts if sign))]

    for file in (host / folder / "file" for folder in FOLDERS):
        reaching = [(place, rw) for source, rw, _ in mounts if file.is_relative_to(place := (host / source).resolve())]
        is_writable = any(rw for _, rw in reaching)
        copies = list(copies_of(inventory, file))
        assert len(copies) <= 1
        if is_writable and not any(map(file.is_relative_to, waived)):
            assert copies == [Method.SNAPSHOT]
        elif is_backup and (reaching or file.is_relative_to(host / "shop")):
            assert copies or any(map(file.is_relative_to, map(os.path.realpath, excluded)))
        if not copies and (is_writable or (is_backup and reaching)):
            innermost = max((place for place, _ in reaching), key=lambda place: len(place.parts))
            assert f" {innermost} (" in not_saved


TASK = {"com.docker.swarm.task.id": "1", "com.docker.swarm.service.name": "bank_db"}
KINDS = {
    "service": ("shop", service("app"), {}),
    "stopped service": ("shop", service("app"), EXITED),
    "member": ("cloud", {"com.docker.compose.project": "cloud"}, {}),
    "one-off": ("", service("app", oneoff="True"), {}),
    "with a policy": ("container:{}", {}, {"host": HostConfig(restart_policy=RestartPolicy(name="always"))}),
    "old": ("container:{}", {}, {"started_at": NOW_NS - DAY_NS}),
    "young": ("", {}, {}),
    "of a stack": ("stack:bank", TASK | {"com.docker.stack.namespace": "bank"}, {}),
    "of a service": ("service:bank_db", TASK, {}),
    "pod": ("", {"io.kubernetes.pod.uid": "1"}, {"started_at": 1}),
}
"""The project, the labels and the state of each kind of container."""
VOLUMES = (
    volume("plain"),
    volume("of_shop", labels={"com.docker.compose.project": "shop"}),
    volume("of_bank", labels={"com.docker.stack.namespace": "bank"}),
    volume("share", options={"type": "nfs", "device": ":/share"}),
    volume("a" * 64, anonymous=True),
)
USES = st.lists(st.tuples(st.sampled_from([*SOURCES, *(found.name for found in VOLUMES)]), st.booleans()), max_size=3)


@given(containers=st.lists(st.tuples(st.sampled_from(list(KINDS)), USES), max_size=5))
def test_each_volume_and_writable_bind_of_the_engine_is_saved_or_named(host: Path, containers: Any) -> None:
    views = put(Views.empty(Mock()), *VOLUMES)
    data, projects = {found.name for found in VOLUMES}, {}
    for number, (kind, uses) in enumerate(containers):
        project, labels, fields = KINDS[kind]
        uses = [(str(host / source) if source in SOURCES else source, rw) for source, rw in uses]
        points = tuple(mount(source, f"/{index}", rw=rw) for index, (source, rw) in enumerate(uses))
        put(views, container(f"app{number}", labels, **{"started_at": NOW_NS - 1, "mounts": points, **fields}))
        data.update(source for source, is_writable in uses if is_writable)
        projects[f"app{number}"] = project.format(f"app{number}")

    scopes = backup_scopes(views, NOW_NS)
    found = {state.name: name for name, scope in scopes.items() for state in scope.containers}
    assert found == {name: project for name, project in projects.items() if project}
    inventories = [inventory_of(SurveyRequest(name, Purpose.BACKUP), views) for name in scopes]
    named = left_out(scopes, views)
    for source in data:
        real_path = os.path.realpath(source) if source.startswith("/") else source
        entries = [(one.entries[real_path], one.unsaved()) for one in inventories if real_path in one.entries]
        assert source in named or any(entry.method is not Method.NONE or entry in unsaved for entry, unsaved in entries)
    assert named.keys().isdisjoint(("plain", "of_shop", "of_bank"))


@pytest.mark.parametrize(
    ("zone", "paths"),
    [
        (Zone.NO_DATA, "/dev/null /proc /sys/fs /run/docker.sock /var/run /etc/localtime /lib/modules /engine/layers"),
        (Zone.SYSTEM, "/ /etc /etc/passwd /etc/ssl/certs /etc/cron.d /var/log /var/log/journal /run/media /root /srv"),
        (Zone.SYSTEM, "/usr /usr/bin/docker /usr/local /usr/local/bin /usr/local/lib/ishmael /usr/local/etc"),
        (Zone.ORDINARY, "/usr/local/docker/shop/data /usr/docker /usr/local/etc/haproxy"),
        (Zone.SYSTEM, "/engine/volumes /engine/volumes/db/_data"),
        (Zone.ORDINARY, "/etc/letsencrypt /etc/docker/compose/db /etc/apt/sources.list.d /run/media/anna/disk /srv/db"),
    ],
)
def test_the_zone_of_a_path(zone: Zone, paths: str) -> None:
    found = {path: examine(path, os.path.realpath(path), ["/engine"], "/engine/volumes").zone for path in paths.split()}
    assert found == dict.fromkeys(paths.split(), zone)


def backup_of(mounts: Mapping[str, bool], zones: Mapping[str, Zone] | None = None, **facts: Any) -> Inventory:
    """Classify folders, which `mounts` maps to whether they are writable."""
    sources = {"/srv/shop": SourceFacts(Kind.FOLDER)} | {
        source: SourceFacts(
            Kind.FOLDER,
            (zones or {}).get(source, Zone.ORDINARY),
            mounts=(Mount(service="app", path=f"/in{source}", source=source, is_writable=is_writable),),
        )
        for source, is_writable in mounts.items()
    }
    return classify(ProjectFacts("shop", Purpose.BACKUP, ("app",), sources, folder="/srv/shop", **facts))


def test_a_copy_of_read_only_data_omits_and_names_other_projects() -> None:
    foreign = {"/data/wiki": "wiki", "/films": "tv", "/srv/shop/other": "other"}
    inventory = backup_of({"/data": False, "/films/new": False}, foreign=foreign, paths_without_data=["/data/engine"])
    assert list(describe(inventory))[1:] == [
        "These paths are copied while they are in use, without a snapshot: /data (without /data/engine), /srv/shop.",
        "Not saved: /data/wiki (it belongs to the project wiki), /films/new (it belongs to the project tv).",
    ]
    assert inventory.relative_holes(inventory.entries["/data"]) == ("/engine", "/wiki")
    assert not list(undecided(inventory))


def test_a_writable_system_path_and_large_read_only_data_are_undecided() -> None:
    mounts = {"/var/log": True, "/usr": False, "/films": False}
    zones = {"/var/log": Zone.SYSTEM, "/usr": Zone.SYSTEM}
    inventory = backup_of(mounts, zones, obstacles={"/films": Obstacle("too large", may_include=True)})
    assert [sentence.partition(" ")[0] for sentence in undecided(inventory)] == ["/films", "/var/log"]
    assert ["not safe for a database" in sentence for sentence in undecided(inventory)] == [False, True]
    assert not list(undecided(backup_of(mounts, zones, excluded=["/films", "/var/log"])))


def test_an_exclusion_drops_neither_the_folder_of_the_project_nor_a_mount_below() -> None:
    inventory = backup_of({"/srv": True, "/srv/shop": True, "/srv/db": True}, excluded=["/srv", "/srv/shop"])
    assert {entry.source: (entry.category, entry.method) for entry in inventory} == {
        "/srv": (Category.EXCLUDED, Method.NONE),
        "/srv/db": (Category.WRITABLE, Method.SNAPSHOT),
        "/srv/shop": (Category.PROJECT_FOLDER, Method.COPY),
    }
