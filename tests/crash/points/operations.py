"""The operations that the crash matrix interrupts: their preparation, and one request.

The state afterwards is not defined here: the undisturbed run of an operation shows it.
"""

import contextlib
import http.client
import json
import secrets
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from tests.crash.workload import ENDLESS, Workload
from tests.support.clients.buildx import PLUGINS
from tests.support.engine import COMMAND_S, Engine
from tests.support.images import TestImage, image_of, layer_of
from tests.support.servers.registry import TestRegistry
from tests.support.upgrade import one_service

LIVING = Workload(lines=ENDLESS).command
IMAGE: TestImage = image_of(layer_of({"a": b"a" * 200_000}), layer_of({"b": b"b" * 200_000}))
REPOSITORY = "matrix"
MARK = "mark"
"""A file in a volume, whose text is part of the state."""


class Call(NamedTuple):
    method: str
    path: str
    body: Any = None

    def send(self, engine: Engine) -> tuple[int, bytes]:
        return engine.request(*self)


class Buildx(NamedTuple):
    """A command in place of a request. Its status is 200 or 500."""

    words: tuple[str, ...]

    def send(self, engine: Engine) -> tuple[int, bytes]:
        command = (str(PLUGINS / "docker-buildx"), *self.words)
        done = subprocess.run(
            command, env=engine.environment, input=b"", capture_output=True, timeout=COMMAND_S, check=False
        )
        return 500 if done.returncode else 200, done.stderr


class FailedUpgrade(NamedTuple):
    """The report that `compose up` has failed. Its status is 200 once the engine has rolled the upgrade back."""

    headers: dict[str, str]
    connection: contextlib.ExitStack
    path: str = "/upgrades/victim/continue"

    def send(self, engine: Engine) -> tuple[int, bytes]:
        def is_rolled_back() -> bool:
            with contextlib.suppress(OSError, http.client.HTTPException):
                return bool(one_service.end_up(engine, "victim", self.headers, 1)["ExitCode"] == 3)
            return False

        with self.connection:
            engine.wait_for(is_rolled_back, COMMAND_S)
        return 200, b""


Action = Call | Buildx | FailedUpgrade


def folder_of(engine: Engine) -> Path:
    """Return the bind folder, which some operations create."""
    return engine.root / "folder"


class Place(NamedTuple):
    """The engine and the registry for the operations."""

    engine: Engine
    registry: TestRegistry

    @property
    def image(self) -> str:
        """Return the name of the image that is pulled."""
        return f"{self.registry.address}/{REPOSITORY}:1"

    def do(self, method: str, path: str, body: Any = None) -> bytes:
        """Execute a step of the preparation, which must succeed."""
        status, answer = self.engine.request(method, path, body)
        assert status < 300 and b'"error"' not in answer, (method, path, status, answer)
        return answer

    def write(self, volume: str, text: str) -> None:
        (self.engine.data_root / "volumes" / volume / "_data" / MARK).write_text(text)

    def write_folder(self, text: str) -> str:
        """Give the bind folder a changed file and one with a new name. Return its bind."""
        folder = folder_of(self.engine)
        folder.mkdir(exist_ok=True)
        (folder / MARK).write_text(text)
        (folder / text).touch()
        return f"{folder}:/folder"

    def create(self, command: list[str] = LIVING, **host: Any) -> None:
        self.do("POST", "/containers/create?name=victim", {"Image": "busybox", "Cmd": command, "HostConfig": host})

    def start(self, command: list[str] = LIVING, **host: Any) -> None:
        self.create(command, **host)
        self.do("POST", "/containers/victim/start")


Operation = Callable[[Place], Action]
"""Prepares the state, and returns the request to interrupt."""


def create(place: Place) -> Call:
    place.do("POST", "/volumes/create", {"Name": "kept"})
    host = {"Binds": ["kept:/kept", "/fresh"], "PortBindings": {"80/tcp": [{"HostPort": ""}]}}
    body = {"Image": "busybox", "Cmd": LIVING, "Env": ["A=b"], "HostConfig": host}
    return Call("POST", "/containers/create?name=victim", body)


def start(place: Place) -> Call:
    place.create(PortBindings={"80/tcp": [{"HostPort": ""}]}, Binds=["/fresh"])
    return Call("POST", "/containers/victim/start")


def failing_start(place: Place) -> Call:
    place.create(["no-such-program"], PortBindings={"80/tcp": [{"HostPort": ""}]})
    return Call("POST", "/containers/victim/start")


def stop(place: Place) -> Call:
    place.start(["sleep", "1000"], PortBindings={"80/tcp": [{"HostPort": ""}]})
    return Call("POST", "/containers/victim/stop?t=0")


def kill(place: Place) -> Call:
    place.start()
    return Call("POST", "/containers/victim/kill")


def restart(place: Place) -> Call:
    place.start(["sleep", "1000"])
    return Call("POST", "/containers/victim/restart?t=0")


def pause(place: Place) -> Call:
    place.start()
    return Call("POST", "/containers/victim/pause")


def unpause(place: Place) -> Call:
    place.start()
    place.do("POST", "/containers/victim/pause")
    return Call("POST", "/containers/victim/unpause")


def remove(place: Place) -> Call:
    place.create(Binds=["/fresh"])
    return Call("DELETE", "/containers/victim?v=1")


def remove_by_force(place: Place) -> Call:
    place.start(PortBindings={"80/tcp": [{"HostPort": ""}]}, Binds=["/fresh"])
    return Call("DELETE", "/containers/victim?force=1&v=1")


def rename(place: Place) -> Call:
    place.start()
    return Call("POST", "/containers/victim/rename?name=renamed")


def update(place: Place) -> Call:
    place.start()
    return Call("POST", "/containers/victim/update", {"PidsLimit": 77})


def execute(place: Place) -> Call:
    place.start()
    created = place.do("POST", "/containers/victim/exec", {"Cmd": ["sleep", "0.2"], "AttachStdout": True})
    return Call("POST", f"/exec/{json.loads(created)['Id']}/start", {"Detach": False})


def commit(place: Place) -> Call:
    place.start()
    return Call("POST", "/commit?container=victim&repo=committed")


def prune_containers(place: Place) -> Call:
    place.create(Binds=["/fresh"])
    return Call("POST", "/containers/prune")


def connect(place: Place) -> Call:
    place.do("POST", "/networks/create", {"Name": "front"})
    place.start(PortBindings={"80/tcp": [{"HostPort": ""}]})
    return Call("POST", "/networks/front/connect", {"Container": "victim", "EndpointConfig": {"GwPriority": 1}})


def disconnect(place: Place) -> Call:
    place.do("POST", "/networks/create", {"Name": "front"})
    place.start(NetworkMode="front", PortBindings={"80/tcp": [{"HostPort": ""}]})
    place.do("POST", "/networks/bridge/connect", {"Container": "victim", "EndpointConfig": {"GwPriority": -1}})
    return Call("POST", "/networks/front/disconnect", {"Container": "victim"})


def create_network(place: Place) -> Call:
    return Call("POST", "/networks/create", {"Name": "front"})


def remove_network(place: Place) -> Call:
    place.do("POST", "/networks/create", {"Name": "front"})
    return Call("DELETE", "/networks/front")


def create_volume(place: Place) -> Call:
    return Call("POST", "/volumes/create", {"Name": "kept"})


def remove_volume(place: Place) -> Call:
    place.do("POST", "/volumes/create", {"Name": "kept"})
    return Call("DELETE", "/volumes/kept")


def prune_volumes(place: Place) -> Call:
    place.do("POST", "/volumes/create", {"Name": "kept"})
    return Call("POST", '/volumes/prune?filters={"all":["1"]}')


def _snapshot_and_change(place: Place) -> None:
    """Make two volumes, with the snapshots `@one`, and then change both."""
    for name in ("left", "right"):
        place.do("POST", "/volumes/create", {"Name": name})
        place.write(name, "old")
    place.do("POST", "/snapshots/create?of=left&of=right&name=one")
    for name in ("left", "right"):
        place.write(name, "new")


def snapshot(place: Place) -> Call:
    place.start(Binds=["left:/left", "right:/right"])
    return Call("POST", "/snapshots/create?of=victim&name=one")


def restore_snapshot(place: Place) -> Call:
    _snapshot_and_change(place)
    return Call("POST", "/snapshots/restore?snapshot=@one")


def snapshot_folder(place: Place) -> Call:
    place.start(Binds=["left:/left", place.write_folder("old")])
    place.do("POST", f"/snapshots/create?of={folder_of(place.engine)}&name=previous")
    return Call("POST", f"/snapshots/create?of=left&of={folder_of(place.engine)}&name=one")


def restore_folder(place: Place) -> Call:
    place.create(Binds=[place.write_folder("old")])
    place.do("POST", f"/snapshots/create?of={folder_of(place.engine)}&name=one")
    place.write_folder("new")
    return restore_snapshot(place)


def clone(place: Place) -> Call:
    place.start(Binds=["left:/left"])
    place.write("left", "old")
    return Call("POST", "/volumes/create", {"Name": "right", "DriverOpts": {"from": "left"}})


def import_snapshot(place: Place) -> Call:
    return Call("POST", "/snapshots/left@one/import", layer_of({MARK: b"old"}))


def remove_snapshot(place: Place) -> Call:
    _snapshot_and_change(place)
    return Call("DELETE", "/snapshots/@one")


def _replace_in_upgrade(place: Place, stack: contextlib.ExitStack, *, with_folder: bool) -> dict[str, str]:
    """Run a service, replace it in an upgrade, and change its data. `pids` tells the two versions apart."""
    engine = place.engine
    place.do("POST", "/volumes/create", {"Name": "left"})
    place.write("left", "old")
    binds = ["left:/left", *([place.write_folder("old")] if with_folder else [])]

    def run(pids: int, **headers: str) -> None:
        body = {
            "Image": "busybox",
            "Cmd": ["sleep", "1000"],
            "StopTimeout": 0,
            "Labels": one_service.service_labels("victim"),
        }
        engine.request(
            "POST",
            "/containers/create?name=victim",
            body | {"HostConfig": {"Binds": binds, "PidsLimit": pids}},
            **headers,
        )
        assert engine.request("POST", "/containers/victim/start", **headers)[0] == 204

    run(71)
    headers = stack.enter_context(one_service.upgrading(engine, "victim"))
    engine.request("DELETE", "/containers/victim", **headers)
    run(72, **headers)
    place.write("left", "new")
    if with_folder:
        place.write_folder("new")
    return headers


def roll_back(place: Place, *, with_folder: bool = False) -> Call:
    with contextlib.ExitStack() as stack:
        one_service.end_up(place.engine, "victim", _replace_in_upgrade(place, stack, with_folder=with_folder), 0)
    return Call("POST", "/upgrades/victim/rollback?with-data=1")


def roll_back_folder(place: Place) -> Call:
    return roll_back(place, with_folder=True)


def roll_back_automatically(place: Place) -> FailedUpgrade:
    stack = contextlib.ExitStack()
    return FailedUpgrade(_replace_in_upgrade(place, stack, with_folder=True), stack)


def forget_upgrades(place: Place) -> Call:
    roll_back(place)
    return Call("DELETE", "/upgrades/victim")


def load(place: Place) -> Call:
    return Call("POST", "/images/load", IMAGE.docker_archive("loaded:1"))


def pull(place: Place) -> Call:
    place.registry.push(REPOSITORY, "1", IMAGE)
    return Call("POST", f"/images/create?fromImage={place.image.rpartition(':')[0]}&tag=1")


def push(place: Place) -> Call:
    place.do("POST", "/images/load", IMAGE.docker_archive("loaded:1"))
    place.do("POST", f"/images/loaded:1/tag?repo={place.registry.address}/pushed&tag=1")
    return Call("POST", f"/images/{place.registry.address}/pushed/push?tag=1")


def tag(place: Place) -> Call:
    return Call("POST", "/images/busybox/tag?repo=another&tag=1")


def remove_image(place: Place) -> Call:
    place.do("POST", "/images/load", IMAGE.docker_archive("loaded:1"))
    return Call("DELETE", "/images/loaded:1")


def prune_images(place: Place) -> Call:
    place.create()  # uses the image that stays
    place.do("POST", "/images/load", IMAGE.docker_archive("loaded:1"))
    return Call("POST", '/images/prune?filters={"dangling":["0"]}')


def undo(place: Place) -> Call:
    """A container that ran, its network, its volumes and an image."""
    place.do("POST", "/networks/create", {"Name": "front"})
    place.do("POST", "/images/load", IMAGE.docker_archive("loaded:1"))
    place.start(NetworkMode="front", Binds=["kept:/kept", "/fresh"], PortBindings={"80/tcp": [{"HostPort": ""}]})
    for path in ("/containers/victim?force=1&v=1", "/networks/front", "/volumes/kept", "/images/loaded:1"):
        status, answer = place.engine.request("DELETE", path, **{"X-Request-Id": "one command"})
        assert status < 300, answer
    return Call("POST", "/undo/restore")


def forget(place: Place) -> Call:
    undo(place)
    return Call("POST", "/undo/forget")


def build(place: Place) -> Call:
    """Nothing of it is cached: a copy, a process on the network, an image."""
    context = layer_of({"Dockerfile": b"FROM busybox\nCOPY f /f\nRUN cat /f > /g\n", "f": secrets.token_bytes()})
    return Call("POST", "/build?t=built:1", context)


def buildx(place: Place) -> Buildx:
    """The same with BuildKit's protocol, and with a secret and a cache mount."""
    run = "RUN --mount=type=secret,id=s --mount=type=cache,target=/c cat /run/secrets/s > /c/s && cat /f > /g"
    return _buildx(place, f"FROM busybox\nCOPY f /f\n{run}", "--secret=id=s,env=PATH", "--tag=built:1")


def buildx_with_push(place: Place) -> Buildx:
    """An index with provenance, and the cache in a registry."""
    name = f"{place.registry.address}/built"
    options = ("--push", f"--tag={name}:1", f"--cache-to=type=registry,ref={name}:cache")
    return _buildx(place, "FROM scratch\nCOPY f /f", *options)


def _buildx(place: Place, dockerfile: str, *options: str) -> Buildx:
    folder = place.engine.root / "context"
    folder.mkdir(exist_ok=True)
    (folder / "Dockerfile").write_text(dockerfile)
    (folder / "f").write_bytes(secrets.token_bytes())
    return Buildx(("build", "--quiet", *options, str(folder)))


def prune_builds(place: Place) -> Call:
    place.do(*build(place))
    return Call("POST", "/build/prune?all=1")


OPERATIONS: dict[str, Operation] = {
    operation.__name__.replace("_", " "): operation
    for operation in (
        create, start, failing_start, stop, kill, restart, pause, unpause, remove, remove_by_force, rename, update,
        execute, commit, prune_containers, connect, disconnect, create_network, remove_network, create_volume,
        remove_volume, prune_volumes, load, pull, push, tag, remove_image, prune_images, build, buildx,
        snapshot_folder, restore_folder, roll_back_folder,
        buildx_with_push, prune_builds, undo, forget,
        snapshot, restore_snapshot, clone, import_snapshot, remove_snapshot, roll_back, forget_upgrades,
        roll_back_automatically,
    )
}  # fmt: skip
KEPT_IMAGE = "busybox:latest"


def look(engine: Engine) -> dict[str, Any]:
    """Return the state that users see, without values that differ between runs."""
    containers = {}
    for row in engine.json("/containers/json?all=1"):
        about = engine.json(f"/containers/{row['Id']}/json")
        containers[about["Name"]] = {
            "status": about["State"]["Status"],
            "networks": sorted(about["NetworkSettings"]["Networks"]),
            "pids": about["HostConfig"]["PidsLimit"],
        }
    volumes = [volume["Name"] for volume in engine.json("/volumes")["Volumes"] or ()]
    return {
        "containers": containers,
        "networks": sorted(network["Name"] for network in engine.json("/networks")),
        "volumes": sorted("anonymous" if len(name) == 64 else name for name in volumes),
        "upgrades": [row["Status"] for name in engine.json("/upgrades") for row in engine.json(f"/upgrades/{name}")],
        "data": {mark.parts[-3]: mark.read_text() for mark in engine.data_root.glob(f"volumes/*/_data/{MARK}")},
        "folder": {path.name: path.read_text() for path in folder_of(engine).glob("*")},
        "snapshots": sorted(
            (Path(row["Volume"]).name, row["Name"].rstrip("0123456789-"))
            for row in engine.json("/snapshots")
            if not row["Name"].endswith("-resumed")  # A folder is saved again before its restore continues.
        ),
        "images": sorted(name for image in engine.json("/images/json") for name in image["RepoTags"]),
    }


def tidy(place: Place) -> None:
    """Restore the state before the first operation."""
    engine = place.engine
    for name in engine.json("/upgrades"):
        engine.request("DELETE", f"/upgrades/{name}")
    for row in engine.json("/containers/json?all=1"):
        engine.request("DELETE", f"/containers/{row['Id']}?force=1&v=1")
    for network in engine.json("/networks"):
        if network["Name"] not in ("bridge", "host", "none"):
            place.do("DELETE", f"/networks/{network['Id']}")
    for volume in engine.json("/volumes")["Volumes"] or ():
        place.do("DELETE", f"/volumes/{volume['Name']}")
    for row in engine.json("/snapshots"):
        folder, volume = (row["Volume"], "") if "/" in row["Volume"] else ("", row["Volume"])
        place.do("DELETE", f"/snapshots/{volume}@{row['Name']}?folder={folder}")
    shutil.rmtree(folder_of(engine), ignore_errors=True)
    for image in engine.json("/images/json"):
        for name in image["RepoTags"] or [image["Id"]]:
            if name != KEPT_IMAGE:
                place.do("DELETE", f"/images/{name}?force=1")
    engine.forget()
