"""The rules of `ishmaeld migrate`. The trials `host` and `migration` run it with real engines and systemd."""

import argparse
import contextlib
import json
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import httpx
import msgspec
import pytest
import trio

from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ImportState, ObjectRef
from engine.aggregates.values.container import compose
from engine.cli.migration import (
    checks,
    conflicts,
    containers,
    copies,
    migrate,
    newer_images,
    records,
    settings,
    trees,
    units,
    volumes,
)
from engine.cli.migration.client import remove
from engine.cli.migration.containerd_root import ContainerdRoot
from engine.cli.migration.docker_root import DockerRoot
from engine.cli.migration.docker_settings import DockerSettings, shown
from engine.cli.migration.places import Places
from engine.cli.migration.reading import describe_root, fingerprint
from engine.cli.migration.source import DockerObjects
from engine.config import options
from engine.config.daemon import ConfigError, DaemonConfig, RuntimeConfig
from engine.drivers.linux import mountinfo
from engine.formats import bolt
from engine.lib.errors import DriverError
from engine.planning.imports import ImportStatus

OLD, NEW, THIRD = (64 * digit for digit in "012")
"""Anonymous volumes."""


def container(name: str, depends_on: str = "", *, runs: bool = True, **host: object) -> dict[str, Any]:
    labels = {compose.PROJECT_LABEL: "shop", compose.SERVICE_LABEL: name, compose.CONFIG_HASH_LABEL: "1"}
    return {
        "Id": name,
        "Name": f"/{name}",
        "Image": "old",
        "State": {"Running": runs, "StartedAt": "2020-01-01T00:00:00Z"},
        "NetworkSettings": {"Networks": {}},
        "Config": {"Labels": {**labels, compose.DEPENDS_ON_LABEL: depends_on}},
        "HostConfig": {"AutoRemove": False, **host},
    }


def with_volume(name: str, volume: str) -> dict[str, Any]:
    document = container(name, RestartPolicy={"Name": "no"})
    return {**document, "Mounts": [{"Type": "volume", "Destination": "/data", "Name": volume}]}


def by_name(*documents: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {document["Id"]: document for document in documents}


async def test_dependents_stop_first_and_start_last_even_after_a_failure() -> None:
    present = by_name(
        container("side", NetworkMode="container:web"),
        container("web", "job:service_completed_successfully:false"),
        container("job", "db:service_started:false", runs=False),
        container("db"),
    )
    posted = []

    def answer(request: httpx.Request) -> httpx.Response:
        name = request.url.path.split("/")[2]
        if request.method == "GET":
            return httpx.Response(200, json=present.get(name, list(present.values())))
        posted.append(name)
        fails = request.url.path.endswith("web/start")
        return httpx.Response(500, json={"message": "no"}) if fails else httpx.Response(204)

    async with httpx.AsyncClient(transport=httpx.MockTransport(answer), base_url="http://localhost") as client:
        await containers.stop(client, present)
        with pytest.raises(ConfigError, match="container web: no"):
            await containers.start(client, containers.running(present))
    assert posted == ["side", "web", "db", "db", "web", "side"]


def test_a_cycle_is_broken_at_one_place() -> None:
    graph = containers.dependencies(by_name(container("a", "b"), container("b", "c"), container("c", "a")))
    assert sum(map(len, graph.values())) == 2


def test_only_running_containers_can_be_lost() -> None:
    present = by_name(
        container("job", AutoRemove=True), container("idle", runs=False, AutoRemove=True), container("db")
    )
    assert checks.deleted_by_stop(present) == ["job"]
    assert list(checks.left_in_ishmael(present, {"db": "old", "job": "old"})) == []
    newer, unknown = checks.left_in_ishmael(present, {"db": "older"})
    assert "db has another image" in newer
    assert "job does not exist in Docker" in unknown


def test_an_administrators_units_are_restored_however_often_a_step_is_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(units, "FOLDER", tmp_path)
    monkeypatch.setattr(units, "systemctl", lambda *_: "")
    monkeypatch.setattr(units.libc, "syncfs", lambda _: None)
    drop_ins = (f"ishmael.{kind}.d/beside-docker.conf" for kind in ("socket", "service"))
    before = {tmp_path / name: name for name in ("docker.service", "docker.service.d/own.conf", *drop_ins)}
    for path, text in before.items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    for step in 2 * [units.replace_docker] + 2 * [units.give_socket_to_ishmael]:
        step()
    assert (units.has_stand_in(), units.ishmael_socket()) == (True, "/run/docker.sock")
    assert not (tmp_path / "docker.service.d").exists(), "it could start dockerd"
    for step in 2 * [units.take_socket_from_ishmael] + 2 * [units.restore_docker]:
        step()
    assert {path: path.read_text() for path in tmp_path.rglob("*") if path.is_file()} == before


def test_a_fingerprint_covers_files_but_follows_no_symlink(tmp_path: Path) -> None:
    (tmp_path / "volume/deep").mkdir(parents=True)
    (tmp_path / "volume/link").symlink_to(tmp_path)
    (tmp_path / "volume/deep/file").write_text("1")
    before = fingerprint({"directory": f"{tmp_path}/volume"})
    (tmp_path / "outside").touch()
    assert fingerprint({"directory": f"{tmp_path}/volume"}) == before
    (tmp_path / "volume/deep/file").write_text("12")
    assert fingerprint({"directory": f"{tmp_path}/volume"}) != before


class Host:
    """A host in the middle of a migration, with `db` running in whichever engine is asked."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.dockerd_pid = "0"
        self.volume_bytes = 0
        self.stopped_units: list[str] = []
        self.db = with_volume("db", OLD)
        self.volumes: list[dict[str, Any]] = []
        self.status = ImportStatus(volumes=("data",))
        self.conditions: list[dict[str, str]] = []
        self.disks: set[str] = set()
        self.copied_back: list[tuple[str, str]] = []

    def fill(self, volume: str) -> None:
        (self.root / "volumes" / volume / "_data/table").mkdir(parents=True)

    def systemctl(self, verb: str, *arguments: str) -> str:
        if verb == "stop":
            self.stopped_units += arguments[1:]
        return self.dockerd_pid if "--property=MainPID" in arguments else ""

    def connect(self, _socket: str) -> httpx.AsyncClient:
        answers = {
            "/containers/json": [{**container("db"), "Names": ["/db"]}],
            "/containers/db/json": self.db,
            "/containers/db/stop": {},
            "/containers/db/start": {},
            "/imports/progress": {},
            "/volumes": {"Volumes": self.volumes},
            "/imports/status": msgspec.to_builtins(self.status),
            "/health": {"Conditions": self.conditions},
            "/info": {"Swarm": {"LocalNodeState": "inactive"}},
        }
        transport = httpx.MockTransport(lambda request: httpx.Response(200, json=answers[request.url.path]))
        return httpx.AsyncClient(transport=transport, base_url="http://localhost")

    async def go_back(self, step: migrate.Step, *, dry_run: bool = False) -> None:
        await self.run("migrate-back", step, dry_run=dry_run)

    async def run(self, command: str, step: migrate.Step, *, dry_run: bool = False, force: bool = False) -> None:
        arguments = argparse.Namespace(command=command, dry_run=dry_run, force=force, config_file=f"{self.root}/json")
        direction = migrate._Forward if command == "migrate" else migrate._Back
        migration = direction(arguments, DaemonConfig(data_root=str(self.root)))
        progress = migrate.Progress(
            step=step, docker_root=f"{self.root}/docker", containerd_root="", bridges=[], units=[], images={"db": "old"}
        )
        progress.mounts = {"db": {"/data": OLD}}
        progress.disks = self.disks
        migration._save(progress, step)
        await trio.to_thread.run_sync(migration.run)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    async def copy_back(copy: volumes.CopyBack) -> None:
        host.copied_back.append((copy.source.parent.name, copy.data.parent.name))

    host = Host(tmp_path)
    (tmp_path / "volumes").mkdir()
    monkeypatch.setattr(units, "FOLDER", tmp_path)
    monkeypatch.setattr(units, "systemctl", host.systemctl)
    monkeypatch.setattr(units.libc, "syncfs", lambda _: None)
    monkeypatch.setattr(migrate, "connect", host.connect)
    monkeypatch.setattr(migrate.shutil, "which", lambda name: name)
    monkeypatch.setattr(DockerRoot, "check", lambda _: None)
    monkeypatch.setattr(trees, "fingerprint", AsyncMock(return_value="changed"))
    monkeypatch.setattr(trees, "measure", AsyncMock(side_effect=lambda *_: (host.volume_bytes, 1)))
    monkeypatch.setattr(volumes.CopyBack, "run", copy_back)
    monkeypatch.setattr(migrate, "import_status", lambda *_: host.status)
    monkeypatch.setattr(migrate.DockerObjects, "read", AsyncMock())
    monkeypatch.setattr(migrate.bootstrap, "unserved", lambda _: contextlib.nullcontext(AsyncMock()))
    units.replace_docker()
    host.stopped_units.clear()
    return host


@pytest.mark.parametrize("step", [migrate.Step.STOP_DOCKER, migrate.Step.START_DOCKER])
@pytest.mark.parametrize(("dockerd_pid", "stopped"), [("7", []), ("0", list(units.DOCKER))])
async def test_reverting_stops_the_stand_in_unit_but_not_a_running_docker(
    host: Host, step: migrate.Step, dockerd_pid: str, stopped: list[str]
) -> None:
    host.dockerd_pid = dockerd_pid
    await host.go_back(step)
    assert [unit for unit in host.stopped_units if unit.startswith("docker")] == stopped


@pytest.mark.parametrize("step", [migrate.Step.IMPORT, migrate.Step.GIVE_UP])
@pytest.mark.parametrize(("runs", "started_at"), [(1, "1999-01-01T00:00:00Z"), (0, "2199-01-01T00:00:00Z")])
async def test_giving_up_removes_the_import_only_if_no_container_has_started(
    host: Host, monkeypatch: pytest.MonkeyPatch, step: migrate.Step, runs: int, started_at: str
) -> None:
    """The wall clock does not matter. A volume whose import is incomplete is never copied back."""
    host.db["HostConfig"]["RestartPolicy"] = {"Name": "no"}
    host.db["State"]["StartedAt"] = started_at
    recorded = ImportState(added=("container db", "volume data"), reserved=("volume data",))
    host.status = ImportStatus(recorded=recorded, runs={"db": runs}, volumes=("data",))
    monkeypatch.setattr(units, "is_beside_docker", lambda: True)
    monkeypatch.setattr(migrate, "remove", removal := AsyncMock())
    await host.go_back(step)
    assert [call.args[1] for call in removal.await_args_list] == ([] if runs else [host.status.added])
    assert host.copied_back == []


async def test_the_clean_up_spares_containers_and_images_of_the_user_and_volumes_of_plugins() -> None:
    staged, tagged, parent = f"importing-{OLD}", f"sha256:{OLD}", f"sha256:{NEW}"
    answers = {
        "/containers/json": [{"Names": [f"/{name}"]} for name in (staged, "importing-orders")],
        **{f"/containers/{name}/json": {"Name": name} for name in (staged, "importing-orders")},
        f"/images/{tagged}/json": {"RepoTags": ["mine:1"]},
        f"/images/{parent}/json": {"RepoTags": []},
        "/volumes/lun1": {"Name": "lun1", "Driver": "san"},
    }
    deleted = []

    def answer(request: httpx.Request) -> httpx.Response:
        if request.method == "GET":
            return httpx.Response(200, json=answers[request.url.path])
        deleted.append(request.url.path)
        return httpx.Response(409 if parent in request.url.path else 204)

    async with httpx.AsyncClient(transport=httpx.MockTransport(answer), base_url="http://localhost") as client:
        await remove(client, [ObjectRef.image(tagged), ObjectRef.image(parent), ObjectRef.volume("lun1")], forget=False)
    assert deleted == [f"/containers/{staged}", f"/images/{parent}"]


async def test_a_volume_whose_import_version_0_3_0_did_not_finish_does_not_replace_dockers(host: Host) -> None:
    host.db = with_volume("db", OLD)
    for folder in ("volumes/data/_data", "docker/volumes/data/_data/table"):
        (host.root / folder).mkdir(parents=True)
    await host.go_back(migrate.Step.IMPORT)
    assert host.copied_back == []


def test_an_image_comes_after_its_nearest_imported_ancestor_and_keeps_it_as_parent_if_that_has_no_name() -> None:
    images = {"child": ["app:1"], "used": [], "base": ["base:1"]}
    parents = {"child": "step", "step": "used", "used": "base"}
    found = records.objects_of({"images": images, "parents": parents, "volumes": [], "networks": [], "containers": []})
    assert [(docker_object.record["Id"], docker_object.record["Parent"]) for docker_object in found] == [
        ("base", ""),
        ("used", ""),
        ("child", "used"),
    ]


@pytest.mark.parametrize(("driver", "owners"), [("overlayfs", [NEW]), ("overlay2", [OLD]), ("", [])])
def test_a_name_in_both_stores_goes_only_to_the_container_that_docker_lists(driver: str, owners: list[str]) -> None:
    web = {"Name": "/web", "Image": "app", "HostConfig": {"NetworkMode": "none"}, "NetworkSettings": {}}
    namesakes = [web | {"ID": OLD, "Driver": "overlay2"}, web | {"ID": NEW, "Driver": "overlayfs"}]
    root = {"images": {}, "parents": {}, "volumes": [], "networks": [], "containers": namesakes}
    found = records.objects_of(root, driver)
    assert [docker_object.id for docker_object in found if docker_object.name == "web"] == owners
    assert {docker_object.name for docker_object in found if "several" in docker_object.record.get("Error", "")} == {
        OLD,
        NEW,
    } - {*owners}


@pytest.mark.parametrize(("driver", "owners"), [("overlayfs", [NEW]), ("overlay2", [OLD]), ("", [])])
def test_a_tag_in_both_stores_goes_only_to_the_image_that_docker_lists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, driver: str, owners: list[str]
) -> None:
    configs = tmp_path / "image/overlay2/imagedb/content/sha256"
    configs.mkdir(parents=True)
    (tmp_path / "containers").mkdir()
    for digest in (OLD, THIRD):
        (configs / digest).write_text(json.dumps({"of": digest}))
    tags = {"app": {"app:1": f"sha256:{OLD}"}, "same": {"same:1": f"sha256:{THIRD}"}}
    (tmp_path / "image/overlay2/repositories.json").write_text(json.dumps({"Repositories": tags}))
    newer = {f"sha256:{NEW}": ["docker.io/library/app:1"], "same": ["docker.io/library/same:1"]}
    monkeypatch.setattr(ContainerdRoot, "images", lambda _: newer)
    monkeypatch.setattr(ContainerdRoot, "config", lambda _, image_id: {"of": THIRD if image_id == "same" else NEW})
    images = DockerRoot(tmp_path, driver=driver).images()
    assert [digest for digest in (OLD, NEW) if images[f"sha256:{digest}"]] == owners
    assert images[f"sha256:{THIRD}"] == ["same:1"]


async def test_an_interruption_is_an_error_that_says_how_to_go_on(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        migrate.DockerObjects, "read", AsyncMock(side_effect=BaseExceptionGroup("", [KeyboardInterrupt()]))
    )
    with pytest.raises(ConfigError, match=r"^Interrupted\. .* continue with `ishmaeld migrate`, or give up"):
        await host.run("migrate", migrate.Step.IMPORT)


def test_the_state_that_version_0_3_0_wrote_changes_no_setting(tmp_path: Path) -> None:
    written = b'{"step":"done","docker_root":"/d","containerd_root":"","bridges":[],"units":[],"containers":["db"]}'
    (file := tmp_path / "daemon.json").write_text('{"default-bridge-name": "ish0"}')
    settings.apply(file, msgspec.json.decode(written, type=migrate.Progress).settings)
    assert file.read_text() == '{"default-bridge-name": "ish0"}'


def test_the_settings_for_running_beside_docker_end_unless_the_user_chose_them(tmp_path: Path) -> None:
    pools = [{"base": "10.9.0.0/16", "size": 24}]
    before = {"default-bridge-name": "ish0", "ip-forward-no-drop": True, "default-address-pools": pools}
    (file := tmp_path / "daemon.json").write_text(json.dumps(before))
    docker0 = {
        "Options": {"com.docker.network.bridge.name": "docker0"},
        "IPAM": {"Config": [{"Subnet": "172.30.0.0/20", "Gateway": "172.30.0.5"}]},
    }
    changes = settings.for_migration(before, DaemonConfig(), docker0, {})
    for _ in range(2):
        settings.apply(file, changes)
    assert settings.read(file) == {"default-address-pools": pools, "bip": "172.30.0.5/20"}
    file.write_text(json.dumps(settings.read(file) | {"debug": True}))
    settings.apply(file, changes, backwards=True)
    assert settings.read(file) == before | {"debug": True}


def test_a_migration_keeps_published_ports_open_unless_the_user_chose_to_filter_them(tmp_path: Path) -> None:
    own, file = {"filter-published-ports": True}, tmp_path / "daemon.json"
    assert settings.changed(own, settings.for_ports(own, file)) == own
    script = (Path(__file__).parents[3] / "deploy/lifecycle").read_text()
    (tmp_path / script.partition("filter_note=/etc/ishmael/")[2].partition("\n")[0]).touch()
    assert settings.changed(own, settings.for_ports(own, file)) == {}
    assert settings.for_ports({"filter-published-ports": False}, file) == {}


def test_the_installation_writes_the_settings_that_a_migration_ends() -> None:
    script = (Path(__file__).parents[3] / "deploy/lifecycle").read_text()
    further_pool = script.partition("further_pool='")[2].partition("'")[0]
    written = script.partition("write_configuration '")[2].partition('"\n')[0].replace("'\"$further_pool", further_pool)
    assert json.loads(f"{{{written}}}") == settings._BESIDE_DOCKER


def test_flags_and_keys_that_only_docker_has_are_named_without_their_secrets(tmp_path: Path) -> None:
    file = {"data-root": "/d", "proxies": {"http-proxy": "http://u:secret@p"}, "mtu": 1400, "icc": False}
    (tmp_path / "cwd").mkdir()
    (tmp_path / "cwd/other.json").write_text(json.dumps(file))
    flags = "-H fd:// --no-new-privileges --dns 10.0.0.1 --log-opt max-size=1m --odd=secret --config-file other.json"
    (tmp_path / "cmdline").write_text("\0".join(["/usr/sbin/dockerd", *flags.split(), ""]))
    own = options.given(options.parser().parse_args(["--icc=false"]), {"mtu": 1500, "log-opts": {"max-size": "1m"}})
    lines = list(DockerSettings.of_process(tmp_path).lost(own))
    assert [line.split()[0] for line in lines] == ["--odd", "http-proxy", "mtu", "no-new-privileges", "dns"]
    assert "secret" not in "".join(lines)


def test_the_values_in_effect_are_compared_and_both_are_shown() -> None:
    no_flags = options.parser().parse_args([])
    defaults = {"log-driver": "json-file", "icc": True, "raw-logs": True}
    others = {"mtu": 1400, "log-opts": {"splunk-token": "secret", "of-a-plugin": "secret"}, "unknown": "secret"}
    values = options.given(no_flags, defaults | others)
    dockers = DockerSettings(values, dict.fromkeys(values, "the file"), ())
    mtu, log_opts, unknown = dockers.lost(options.given(no_flags, {"mtu": 1300}))
    assert mtu == "mtu of the file is 1400, but Ishmael's daemon.json has 1300"
    assert "secret" not in log_opts + unknown
    assert shown("labels", ("site=berlin",)) == '["site=berlin"]'
    assert "secret" not in shown("labels", ("splunk-token=secret",))
    assert any(
        "is json-file, but Ishmael's daemon.json has local" in line for line in dockers.lost({"log-driver": "local"})
    )


def test_dockers_log_options_replace_only_those_of_the_installation() -> None:
    script = (Path(__file__).parents[3] / "deploy/lifecycle").read_text()
    installed = {"log-opts": json.loads(script.partition('"log-opts": ')[2].partition(",\n")[0])}
    dockers = {"log-opts": {"max-size": "100m"}}
    assert settings.changed(installed, settings.for_logs(installed, dockers)) == dockers
    assert not settings.for_logs(installed, {})
    assert not settings.for_logs(installed, {"log-driver": "journald", "log-opts": {"tag": "shop"}})
    assert not settings.for_logs({"log-opts": {"max-size": "1m"}}, dockers)


def test_a_default_is_named_if_that_version_of_docker_has_another_and_nobody_has_set_it() -> None:
    dockers = DockerSettings({"live-restore": True}, {}, ())
    assert list(dockers.changed_defaults({}, "26.1.5+dfsg1")) == ["ip6tables", "allow-direct-routing"]
    assert list(dockers.changed_defaults({"ip6tables": False}, "26.1.5")) == ["allow-direct-routing"]
    assert dockers.changed_defaults({}, "28.0.0") == {}


def test_a_path_is_in_dockers_data_by_whichever_link_it_gets_there(tmp_path: Path) -> None:
    for folder in ("docker", "disk/volumes/db", "disk/other"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "docker/volumes").symlink_to("../disk/volumes")
    (tmp_path / "shortcut").symlink_to("disk/volumes/db")
    (tmp_path / "harmless").symlink_to("disk/other")
    dockers = Places([tmp_path / "docker", tmp_path / "docker/volumes"])
    assert all(tmp_path / path in dockers for path in ("docker/volumes", "disk/volumes/db", "shortcut/new"))
    assert not any(tmp_path / path in dockers for path in ("disk", "harmless", "missing"))


def test_a_container_that_ran_and_does_not_run_is_named() -> None:
    present = by_name(container("db"), container("web") | {"State": {"Running": False, "ExitCode": 3}})
    assert list(containers.not_running(present, ["db", "web", "lost"])) == [
        "container lost ran before, and does not exist here",
        "container web ran before, and has exited with code 3",
    ]


async def test_neither_direction_goes_on_without_a_disk(host: Host) -> None:
    host.disks = {"/", f"{host.root}/disk"}
    with pytest.raises(ConfigError, match="disk was mounted when the migration began"):
        await host.run("migrate", migrate.Step.IMPORT)
    host.conditions = [{"Kind": "mount", "Cause": "the disk of db is missing"}]
    with pytest.raises(ConfigError, match=r"the disk of db is missing.*Nothing was changed"):
        await host.go_back(migrate.Step.DONE)


async def test_an_object_that_docker_has_listed_and_the_import_did_not_find_is_a_failure(host: Host) -> None:
    host.status = ImportStatus(recorded=ImportState(reserved=("container web",)))
    with pytest.raises(ConfigError, match="container web could not be imported"):
        await host.run("migrate", migrate.Step.IMPORT)


def test_only_instructions_that_equal_those_of_the_image_are_dropped() -> None:
    of_image = {"ishmael.keep": "true", "ishmael.snapshot": "all", "team": "shop"}
    record = {"Config": {"Labels": of_image | {"ishmael.snapshot": "skip", "ishmael.on-unhealthy": "restart"}}}
    assert records.inherited_instructions(record, {"Config": {"Labels": of_image}}) == ["ishmael.keep"]


def test_a_failure_holds_up_only_the_containers_that_need_it() -> None:
    needs = {"proxy": ["web"], "web": ["db"], "db": [], "cache": []}
    assert containers.dependents(needs, {"db"}) == {"db", "web", "proxy"}


async def test_reverting_stops_nothing_if_the_volumes_do_not_fit(host: Host) -> None:
    host.fill("data")
    await host.go_back(migrate.Step.DONE, dry_run=True)
    host.volume_bytes = 1 << 62
    with pytest.raises(ConfigError, match=r"the copy needs .* Nothing was changed"):
        await host.go_back(migrate.Step.DONE)
    with pytest.raises(ConfigError, match="the copy needs"):
        await host.go_back(migrate.Step.STOP_ISHMAEL)
    assert host.stopped_units == []


async def test_a_resumed_migration_checks_again(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(units, "is_beside_docker", lambda: False)
    with pytest.raises(ConfigError, match="no Docker runs beside Ishmael"):
        await host.run("migrate", migrate.Step.STOP_DOCKER, dry_run=True)


async def test_a_docker_that_was_stopped_first_is_named(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(units, "is_beside_docker", lambda: True)
    monkeypatch.setattr(units, "DOCKER_SOCKET", str(host.root))  # The file outlasts a stop.
    with pytest.raises(ConfigError, match="run `systemctl start docker`"):
        await host.run("migrate", migrate.Step.STOP_DOCKER, dry_run=True)


@pytest.mark.parametrize(("socket", "is_stale"), [("/run/ishmael.sock", True), ("/run/docker.sock", False)])
async def test_a_shell_that_points_at_the_former_socket_is_told_so(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], socket: str, is_stale: bool
) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket}")
    await host.run("migrate", migrate.Step.DONE)
    assert ("unset DOCKER_HOST" in capsys.readouterr().out) == is_stale


async def test_a_recreated_anonymous_volume_is_copied_back_into_dockers_original_volume(host: Host) -> None:
    host.db = with_volume("db", NEW)
    host.status = ImportStatus(volumes=(NEW, OLD))
    host.fill(NEW)
    host.fill(OLD)
    await host.go_back(migrate.Step.DONE)
    assert host.copied_back == [(NEW, OLD)]


@pytest.mark.parametrize(
    ("of_db", "of_web", "targets", "warnings"),
    [(OLD, OLD, {}, 0), (NEW, NEW, {NEW: OLD}, 0), (NEW, OLD, {}, 1), (NEW, THIRD, {}, 2), ("named", "named", {}, 1)],
    ids=["unchanged", "replaced", "still-in-use", "split", "named"],
)
def test_a_volume_without_a_clear_place_in_docker_is_a_warning(
    of_db: str, of_web: str, targets: dict[str, str], warnings: int
) -> None:
    present = by_name(with_volume("db", of_db), with_volume("web", of_web))
    matched, unmatched = checks.match_volumes(present, {"db": {"/data": OLD}, "web": {"/data": OLD}})
    assert (matched, len(unmatched)) == (targets, warnings)


async def test_a_failed_copy_frees_its_disk_space(tmp_path: Path) -> None:
    launcher = AsyncMock()
    launcher.run.side_effect = [DriverError("copy", "no space left on device"), None]
    with pytest.raises(DriverError, match="no space"):
        await trees.copy_files(launcher, tmp_path / "source", tmp_path / "staged")
    emptying = trees.EMPTY_DIRECTORY(directory=trees.Bind(str(tmp_path / "staged"), writable=True))
    launcher.run.assert_awaited_with(emptying)


def test_a_folder_of_containers_that_cannot_be_listed_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "containers").symlink_to("containers")
    with pytest.raises(OSError, match="symbolic links"):
        DockerRoot(tmp_path).containers()


async def test_a_volume_of_a_plugin_is_the_same_or_must_not_be_removed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    answers = {
        "/volumes/lun1": {"Name": "lun1", "Driver": "san", "Mountpoint": ""},
        "/imports/status": {"recorded": {"added": ["volume lun1"]}},
        "/containers/json": [],
    }

    def docker_with(driver: str) -> Mock:
        return Mock(objects=[records.DockerObject(ObjectKind.VOLUME, "lun1", {"Name": "lun1", "Driver": driver})])

    transport = httpx.MockTransport(lambda request: httpx.Response(200, json=answers[request.url.path]))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        assert await conflicts.outdated(docker_with("san"), client, tmp_path) == set()
        with pytest.raises(ConfigError, match="already has volume lun1"):
            await conflicts.outdated(docker_with("local"), client, tmp_path)
    assert "Do not remove it" in capsys.readouterr().out


async def test_a_container_of_one_of_dockers_projects_must_go_whatever_its_name(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = {"Labels": {"com.docker.compose.project": "wiki", "com.docker.compose.config-hash": "1"}}
    answers = {
        "/imports/status": {"recorded": {}},
        "/containers/json": [{"Id": "1"}],
        "/containers/1/json": {"Id": "1", "Name": "/renamed", "Config": config, "NetworkSettings": {"Networks": {}}},
    }
    source = Mock(objects=[records.DockerObject(ObjectKind.CONTAINER, "wiki-db-1", {"ID": "2", "Config": config})])

    def answer(request: httpx.Request) -> httpx.Response:
        return httpx.Response(200 if request.url.path in answers else 404, json=answers.get(request.url.path, {}))

    async with httpx.AsyncClient(transport=httpx.MockTransport(answer), base_url="http://localhost") as client:
        with pytest.raises(ConfigError, match="already has container renamed"):
            await conflicts.outdated(source, client, tmp_path)
    assert "rm -f renamed`" in capsys.readouterr().out


async def test_other_paths_to_the_files_of_volumes_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one, two, site = (tmp_path / f"docker/volumes/{name}/_data" for name in ("one", "two", "site"))
    for folder in (one.parent, two.parent, site, tmp_path / "srv/share", tmp_path / "sftp"):
        folder.mkdir(parents=True)
    for link in (one, two):
        link.symlink_to(tmp_path / "srv/share")
    table = f"1 0 8:1 / / rw - ext4 sda rw\n2 1 8:1 {site}/uploads {tmp_path}/sftp rw - ext4 sda rw\n"
    monkeypatch.setattr(mountinfo, "read", lambda: mountinfo.parse(table.encode()))
    source = Mock(root=DockerRoot(tmp_path / "docker"), volume_trees=[one, two, site], folders=[one, two, site])
    host = Host(tmp_path)
    host.db["Mounts"] = [{"Type": "bind", "Source": f"{tmp_path}/{name}"} for name in ("srv", "sftp")]
    host.volumes = [{"Name": "merged", "Options": {"device": "overlay", "o": f"ro,lowerdir=/usr:{site}"}}]
    async with host.connect("") as client:
        assert await checks.shared_files(client, source) == [
            f"{two} shares its files with {one}, but each gets a copy of its own",
            f"{tmp_path}/sftp shows files of Docker, and does not get the newer data",
            f"{tmp_path}/srv/share shows files of Docker, and does not get the newer data; container db binds a folder "
            "above it",
        ]
        bound = [line.partition(",")[0] for line in await checks.binds_into(client, source)]
    assert bound == [f"volume merged binds {site}", f"container db binds {tmp_path}/sftp"]
    assert volumes.CopyBack(Mock(), tmp_path, site).stale_mounts() == [tmp_path / "sftp"]
    with pytest.raises(ConfigError, match="both volumes have changed"):
        volumes.check_separate(volumes.CopyBack(Mock(), tmp_path, data) for data in (one, two))


async def test_the_way_back_warns_of_data_that_docker_would_not_mount(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    host.db["Mounts"][0]["Destination"] = "/conf"
    host.volumes = [{"Name": "nas", "Driver": "local", "Options": {"device": "/srv/nas"}}]
    with pytest.raises(ConfigError, match="Deal with the warnings"):
        await host.go_back(migrate.Step.DONE)
    output = capsys.readouterr().out
    assert all(text in output for text in ("volume at /conf", "volume at /data", "volume nas does not exist"))


def test_a_volume_without_a_record_keeps_its_name_and_device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "volumes/nas").mkdir(parents=True)
    (tmp_path / "volumes/metadata.db").touch()
    (tmp_path / "volumes/nas/opts.json").write_text('{"MountType": "nfs", "MountOpts": "", "MountDevice": ":/nas"}')
    monkeypatch.setattr(bolt, "bucket", lambda *_: {b"nas": b'{"Name": "", "Driver": "local", "Options": null}'})
    (record,) = DockerRoot(tmp_path).volumes()
    assert (record["Name"], record["Options"]) == ("nas", {"type": "nfs", "device": ":/nas"})


def test_a_copy_needs_inodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    limits = Mock(f_files=9, f_favail=2, f_frsize=1, f_blocks=1, f_bfree=1, f_bavail=1)
    monkeypatch.setattr(copies.os, "statvfs", lambda _: limits)
    with pytest.raises(ConfigError, match="needs 3 inodes"):
        copies.check_room([copies.Copy("volume db", tmp_path, tmp_path, 0, 3)])


def test_default_ulimits_are_no_change_of_a_container() -> None:
    created = {"Config": {}, "HostConfig": {"Ulimits": [{"Name": "nofile", "Soft": 9}]}}
    assert not list(records.changed_settings({"HostConfig": {"Ulimits": None}}, created))
    assert list(records.changed_settings({"HostConfig": {"Ulimits": [{"Name": "nofile", "Soft": 1}]}}, created))


async def test_a_container_that_docker_lists_and_the_reader_misses_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    web = {"Id": "c" * 64, "Names": ["/web"], "Labels": {}, "State": "running"}
    answers = {"/containers/json": [web], "/volumes": {"Volumes": []}}
    monkeypatch.setattr(DockerObjects, "read", AsyncMock(return_value=Mock(objects=[], parents={})))
    transport = httpx.MockTransport(lambda request: httpx.Response(200, json=answers.get(request.url.path, [])))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as docker:
        with pytest.raises(ConfigError, match="Docker has container web, which this command did not find"):
            await DockerObjects.read_confirmed(Mock(), Mock(), docker)


def test_a_running_unit_that_only_wants_docker_is_stopped_and_started_with_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise its restarts would start an engine in the middle of the migration."""
    properties = {
        ("docker.service", "WantedBy"): "multi-user.target worker.service",
        ("multi-user.target", "SubState"): "active",
        ("worker.service", "SubState"): "running",
    }
    monkeypatch.setattr(units, "show", lambda unit, name: properties.get((unit, name), ""))
    assert units.attached_to_docker() == ["worker.service"]


def with_image(name: str, reference: str, image_id: str) -> dict[str, Any]:
    return container(name) | {"Image": image_id, "Config": {"Image": reference}}


def test_docker_gets_the_images_of_updated_containers_and_of_new_ones_that_run() -> None:
    present = by_name(
        with_image("updated", "docker.io/library/wiki", "sha256:2"),
        with_image("unchanged", "db:1", "sha256:1"),
        with_image("new", "registry:5000/shop:3", "sha256:3"),
        with_image("ended", "wiki", "sha256:4"),
        with_image("pinned", f"wiki@sha256:{'5' * 64}", "sha256:5"),
        with_image("by-id", "abc", "sha256:abcdef"),
    )
    imported = {"updated": "sha256:0", "unchanged": "sha256:1"}
    needed = newer_images.needed(present, imported, {"unchanged", "new", "pinned", "by-id"})
    assert needed == {"wiki:latest": "sha256:2", "registry:5000/shop:3": "sha256:3"}
    with pytest.raises(ConfigError, match="ended and updated have different images under the name wiki:latest"):
        newer_images.needed(present, imported, {"ended"})


async def test_docker_gets_the_image_of_a_project_that_was_updated_and_taken_down() -> None:
    tags = {"/images/wiki:latest/json": "sha256:2", "/images/db:1/json": "sha256:1"}

    def answer(request: httpx.Request) -> httpx.Response:
        image_id = tags.get(request.url.path)
        return httpx.Response(200, json={"Id": image_id}) if image_id else httpx.Response(404)

    imported = {"wiki": "sha256:0", "db": "sha256:1", "pruned": "sha256:3"}
    references = {"wiki": "wiki", "db": "db:1", "pruned": "shop"}
    dockers = [
        records.DockerObject(ObjectKind.CONTAINER, name, with_image(name, references[name], image_id))
        for name, image_id in imported.items()
    ]
    async with httpx.AsyncClient(transport=httpx.MockTransport(answer), base_url="http://localhost") as ishmael:
        removed = await newer_images.taken_down(ishmael, {}, dockers)
    assert newer_images.needed(removed, imported, ()) == {"wiki:latest": "sha256:2"}
    (warning,) = checks.left_in_ishmael(removed, imported)
    assert warning.startswith("container wiki has another image by now")


def test_the_way_back_warns_of_a_stopped_container_with_another_image() -> None:
    (warning,) = checks.left_in_ishmael(by_name(container("db", runs=False)), {"db": "older"})
    assert "db has another image" in warning


def test_the_way_back_names_the_anonymous_volume_of_a_new_container() -> None:
    mounts = [{"Type": "volume", "Name": name, "Destination": f"/{name[0]}"} for name in ("a" * 64, "named")]
    _, warning = checks.left_in_ishmael(by_name(container("db") | {"Mounts": mounts}), {})
    assert f"an empty /a. To keep the data of db, mount the volume {'a' * 64} there" in warning


def test_the_way_back_warns_of_a_container_with_another_bind() -> None:
    mounts = [{"Type": "bind", "Source": f"/srv/{name}", "Destination": f"/{name}"} for name in ("same", "new")]
    points = {"/same": {"Source": "/srv/same/"}, "/new": {"Source": "/srv/old"}}
    in_docker = records.DockerObject(ObjectKind.CONTAINER, "app", {"MountPoints": points})
    (warning,) = checks.other_binds(by_name(container("app") | {"Mounts": mounts}), [in_docker])
    assert "app binds /srv/new by now" in warning


def test_the_folder_of_a_former_storage_driver_is_no_reason_to_refuse(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for path in (tmp_path / "image/vfs/repositories.json", tmp_path / "volumes/metadata.db"):
        path.parent.mkdir(parents=True)
        path.touch()
    monkeypatch.setattr(ContainerdRoot, "has_database", lambda _: True)
    DockerRoot(tmp_path, driver="overlayfs").check_store()
    with pytest.raises(ConfigError, match="With other storage drivers"):
        DockerRoot(tmp_path, driver="vfs").check_store()


def test_a_service_that_runs_a_client_of_docker_is_stopped_with_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    processes = {
        "1": ("docker", "main.service"),
        "2": ("docker-compose", "system-script.slice/script@shop.service"),
        "3": ("docker", "cron.service"),
        "self": ("ishmaeld", "agent.service"),
        "4": ("sshd", "ssh.service"),
        "5": ("docker", "docker-1.scope/system.slice/ssh.service"),
    }
    for pid, (program, cgroup) in processes.items():
        (tmp_path / pid).mkdir()
        (tmp_path / pid / "comm").write_text(f"{program}\n")
        (tmp_path / pid / "cgroup").write_text(f"0::/system.slice/{cgroup}\n")
    properties = {
        ("docker.service", "ConsistsOf"): "part.service agent.service",
        ("docker.service", "Before"): "script@shop.service ssh.service",
        ("main.service", "MainPID"): "1",
    }

    def show(unit: str, name: str) -> str:
        return "running" if name == "SubState" else properties.get((unit, name), "")

    monkeypatch.setattr(units, "PROCESSES", tmp_path)
    monkeypatch.setattr(units, "show", show)
    assert units.attached_to_docker() == ["main.service", "part.service", "script@shop.service"]


async def test_the_way_back_copies_each_volume_that_docker_lacks(host: Host) -> None:
    unchanged = ("deleted", "emptied", "intact", "own")
    for name in unchanged:
        host.fill(name)
    for folder in ("volumes/new/_data", "docker/volumes/emptied/_data", "docker/volumes/intact/_data/table"):
        (host.root / folder).mkdir(parents=True)
    recorded = ImportState(
        fingerprints=dict.fromkeys(unchanged, "changed"),  # which every tree has here
        imported={f"volume {name}": "" for name in unchanged if name != "own"},
    )
    host.status = ImportStatus(recorded=recorded, volumes=(*unchanged, "new"))
    await host.go_back(migrate.Step.DONE)
    assert [name for name, _ in host.copied_back] == ["deleted", "emptied", "new"]


async def test_the_way_back_warns_of_a_volume_that_has_changed_only_in_docker(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    host.fill("data")
    (host.root / "docker/volumes/data/_data/rest").mkdir(parents=True)
    recorded = ImportState(fingerprints={"data": "changed"}, imported={"volume data": "complete"})
    host.status = ImportStatus(recorded=recorded, volumes=("data",))
    with pytest.raises(ConfigError, match="Deal with the warnings"):
        await host.go_back(migrate.Step.DONE)
    assert "volume data has changed only in Docker" in capsys.readouterr().out


def test_a_container_comes_after_the_younger_one_that_it_links_to() -> None:
    common = {"Image": "app", "Driver": "overlay2", "NetworkSettings": {}, "HostConfig": {"NetworkMode": "default"}}
    web = common | {"ID": OLD, "Name": "/web", "Created": "2020-01-01T00:00:00Z"}
    web["HostConfig"] = {"NetworkMode": "default", "Links": ["db:sql"]}
    db = common | {"ID": NEW, "Name": "/db", "Created": "2021-01-01T00:00:00Z"}
    root = {"images": {}, "parents": {}, "volumes": [], "networks": [], "containers": [web, db]}
    assert [docker_object.name for docker_object in records.objects_of(root)] == ["db", "web"]


async def test_a_further_migration_frees_a_volume_from_a_container_that_docker_has_removed(tmp_path: Path) -> None:
    answers = {
        "/volumes/data": {"Name": "data", "Driver": "local", "Mountpoint": f"{tmp_path}/data/_data"},
        "/imports/status": {"recorded": {"added": ["volume data", "container db"]}, "runs": {"db": 0}},
        "/containers/json": [{"Id": "db", "Names": ["/db"]}],
        "/containers/db/json": with_volume("db", "data"),
    }
    source = Mock(objects=[records.DockerObject(ObjectKind.VOLUME, "data", {"Name": "data"})])
    transport = httpx.MockTransport(lambda request: httpx.Response(200, json=answers[request.url.path]))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        outdated = await conflicts.outdated(source, client, tmp_path)
    assert outdated == {ObjectRef.volume("data"), ObjectRef.container("db")}


async def test_a_transient_unit_is_named_and_not_started_again(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    properties = {("job.service", "Transient"): "yes"}
    monkeypatch.setattr(units, "attached_to_docker", lambda: ["job.service"])
    monkeypatch.setattr(units, "show", lambda unit, name: properties.get((unit, name), ""))
    monkeypatch.setattr(units, "start", (started := []).extend)
    with pytest.raises(ConfigError, match="Deal with the warnings"):
        await host.go_back(migrate.Step.DONE)
    properties = {("job.service", "LoadState"): "not-found"}
    await host.go_back(migrate.Step.DONE)
    assert started == ["docker.service"]
    assert "job.service ran before, and no longer exists" in capsys.readouterr().out


@pytest.mark.parametrize(("former", "warnings"), [("17", 0), ("16", 1), ("", 1)])
def test_the_way_back_warns_of_a_container_with_another_subpath(former: str, warnings: int) -> None:
    def with_subpath(subpath: str) -> dict[str, Any]:
        return container("db", Mounts=[{"Target": "/data", "VolumeOptions": {"Subpath": subpath}}])

    in_docker = records.DockerObject(ObjectKind.CONTAINER, "db", with_subpath(former))
    assert len(list(checks.other_binds(by_name(with_subpath("17")), [in_docker]))) == warnings


@pytest.mark.parametrize("has_layer", [True, False])
def test_a_container_does_not_need_an_image_whose_layer_containerd_has_only_unpacked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_layer: bool
) -> None:
    (blobs := tmp_path / "io.containerd.content.v1.content/blobs/sha256").mkdir(parents=True)

    def stored(**document: object) -> dict[str, Any]:
        name = f"{len(list(blobs.iterdir())):064}"
        (blobs / name).write_text(json.dumps(document))
        return {"digest": f"sha256:{name}"}

    manifest = stored(config=stored(), layers=[stored() if has_layer else {"digest": f"sha256:{THIRD}"}])
    attestation = stored(config=stored()) | {"annotations": {"vnd.docker.reference.type": "attestation-manifest"}}
    image_id = stored(manifests=[manifest, attestation])["digest"]
    record = container("app", NetworkMode="none") | {"ID": "app", "Driver": "overlayfs", "Image": image_id}
    for name, found in {"containers": [record], "volumes": [], "networks": [], "bridges": []}.items():
        monkeypatch.setattr(DockerRoot, name, Mock(return_value=found))
    monkeypatch.setattr(ContainerdRoot, "images", lambda _: {image_id: ["app:1"]})
    monkeypatch.setattr(ContainerdRoot, "layer_dirs", lambda *_: iter([tmp_path, tmp_path]))
    image, app = records.objects_of(describe_root({"root": str(tmp_path), "containerd": str(tmp_path), "driver": ""}))
    assert (image.ref in app.needs, "LowerDirs" in app.record) == (has_layer, not has_layer)


def test_a_running_container_that_would_start_on_other_files_or_with_more_ports_is_named(tmp_path: Path) -> None:
    bindings = {f"{port}/tcp": [{"HostPort": port}] for port in ("80", "5432")}
    app = container("app", Devices=[{"PathOnHost": f"{tmp_path}/stick"}], PortBindings=bindings)
    app["Config"]["ExposedPorts"] = {"80/tcp": {}}
    app["Mounts"] = [{"Type": "bind", "Source": str(path)} for path in (tmp_path, tmp_path / "moved")]
    folder, device, port = checks.changed_by_start(by_name(app))
    assert ("/moved, which is gone" in folder, "/stick" in device, "5432/tcp" in port) == (True, True, True)


async def test_a_container_whose_runtime_or_gpu_would_not_work_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gpus = [{"Driver": "", "Count": -1, "DeviceIDs": None, "Capabilities": [["gpu"]], "Options": {}}]
    present = by_name(
        container("plain", Runtime="runc") | {"Mounts": []},
        container("wrapped", Runtime="nvidia") | {"Mounts": []},
        container("gpu", DeviceRequests=gpus) | {"Mounts": []},
        container("fuse", DeviceRequests=gpus) | {"Mounts": [{"Type": "bind", "Propagation": "rshared"}]},
    )
    config = DaemonConfig(runtimes={"nvidia": RuntimeConfig(path="nvidia-container-runtime")}, cdi_spec_dirs=())
    monkeypatch.setenv("PATH", str(tmp_path))
    wrapped, gpu, _ = await checks.unstartable(present, config)
    assert "needs the program nvidia-container-runtime, which is not installed" in wrapped
    assert gpu.startswith("container gpu would not start: could not select device driver")
    for program in ("nvidia-container-runtime", "nvidia-container-runtime-hook"):
        (tmp_path / program).touch(0o755)
    assert "install runc or crun" in (await checks.unstartable(present, config))[0]
    (tmp_path / "runc").touch(0o755)
    (fuse,) = await checks.unstartable(present, config)
    assert "container fuse would not start: Ishmael cannot combine a bind with shared propagation with a GPU" in fuse


async def test_the_way_back_can_end_without_a_container_that_does_not_start(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(containers, "start", AsyncMock(side_effect=ConfigError("container db: no such device")))
    with pytest.raises(ConfigError, match="no such device"):
        await host.go_back(migrate.Step.START_DOCKER)
    await host.run("migrate-back", migrate.Step.START_DOCKER, force=True)
    assert "Warning: container db: no such device\nDocker is back" in capsys.readouterr().out


def test_an_image_keeps_the_fact_that_it_was_pulled_by_its_digest() -> None:
    pinned, implied = (f"docker.io/library/{name}@sha256:{'a' * 64}" for name in ("pinned", "tagged"))
    root = {"images": {"sha256:1": [pinned, implied]}, "parents": {}, "volumes": [], "networks": [], "containers": []}
    (image,) = records.objects_of({**root, "requested_digests": [pinned]})
    assert (image.record["Digests"], image.record["Requested"]) == ([pinned, implied], [pinned])
