"""The project of tests/support/rollback/machine.py on a simulated engine, with the requests that Compose would make."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count, takewhile
from typing import Any

import trio

from engine.aggregates.values.container.compose import project_of
from engine.lib.clock import SECOND_NS
from tests.simulation.faults import SimulatedClock
from tests.simulation.lives import CLIENT_PID, IMAGE, client_process
from tests.simulation.machine import Behaviour, Key, Process
from tests.support.rollback.machine import DAMAGED, ComposeFile
from tests.support.stories.engine import World

COMPOSE = "com.docker.compose."
VOLUME, NETWORK = "shop_data", "shop_default"
FOLDER = "/srv/shop/data"
MIGRATED = "migrate:service_completed_successfully:false"
PAUSE_S = 7
"""Separates two commands of one client."""


def body_of(
    service: str,
    behaviour: Behaviour = Behaviour(),  # noqa: B008 - frozen
    *,
    restart: str = "no",
    binds: tuple[str, ...] = (),
    labels: dict[str, str] | None = None,
    has_check: bool = False,
    version: int = 0,
) -> dict[str, Any]:
    """Return the request that creates another service of the project. Its health check passes unless overridden."""
    own = {"project": "shop", "service": service, "container-number": "1", "config-hash": str(version)}
    check = {"Test": ["CMD", *Behaviour(after_s=0.01).words], "Interval": 2 * SECOND_NS, "Retries": 1}
    return {
        "Image": IMAGE,
        "Cmd": behaviour.words,
        "Env": [f"VERSION={version}"],
        "Labels": {COMPOSE + key: value for key, value in own.items()} | (labels or {}),
        "Healthcheck": check if has_check else None,
        "HostConfig": {"Binds": list(binds), "NetworkMode": NETWORK, "RestartPolicy": {"Name": restart}},
    }


class Shop:
    """The size of the volume stands for its data."""

    def __init__(self, world: World, *, has_folder: bool = False) -> None:
        self.world = world
        self.source = FOLDER if has_folder else VOLUME
        self.volume_labels = {"ishmael.snapshot": "on-replace"}
        self.app_labels: dict[str, str] = {}
        self.app_image = IMAGE
        self.start_errors: list[str] | None = None
        """If it is a list, a start may fail, which ends `up`."""
        self.others: dict[str, dict[str, Any]] = {}
        """More containers of the project, by name. `up` starts them first."""
        self.inactive: set[str] = set()
        """The containers of inactive profiles, which `up` leaves alone."""
        self.overrides: dict[tuple[str, bool], Behaviour] = {}
        """What processes do instead of their commands, by the container's name and whether they are probes."""
        self._names: dict[str, str] = {}
        self._pids = count(CLIENT_PID + 1)
        spawn = world.machine.spawn

        def spawn_overridden(key: Key, behaviour: Behaviour, namespace: Any) -> Process:
            name = self._names.get(key[0], "")
            return spawn(key, self.overrides.get((name, bool(key[2])), behaviour), namespace)

        world.machine.spawn = spawn_overridden  # type: ignore[method-assign]

    @property
    def data(self) -> int | None:
        machine = self.world.machine
        return machine.file_bytes.get(self.source, 0) if self.source in (FOLDER, *machine.volumes) else None

    def write(self, data: int) -> None:
        self.world.machine.file_bytes[self.source] = data

    def end(self, name: str, code: int) -> None:
        """Let the program of a container exit, if it runs."""
        if process := self.world.machine.find(self.world.state(name).container_id):
            self.world.machine.end(process, code)

    async def conditions(self, kind: str) -> list[dict[str, str]]:
        return [each for each in (await self.world.ask("GET", "/health")).json["Conditions"] if each["Kind"] == kind]

    async def containers(self) -> list[dict[str, Any]]:
        return (await self.world.ask("GET", "/containers/json?all=1", status=200)).json

    async def verdicts(self) -> dict[int, str]:
        answer = await self.world.ask("GET", "/deployments/shop")
        return {row["Number"]: row["Verdict"] for row in answer.json} if answer.status == 200 else {}

    async def skip_time(self, seconds: int) -> None:
        """Let time pass while no engine runs, which costs nothing. The containers keep running."""
        self.world.lives.die()
        SimulatedClock.set_by_ns += seconds * SECOND_NS
        await self.world.ask("GET", "/_ping")
        await trio.sleep(PAUSE_S)

    @contextmanager
    def command(self) -> Iterator[None]:
        """Let one process with one trace id make the requests of a block, unless that is part of a larger one."""
        pid = next(self._pids)
        token = client_process.set(client_process.get() or (pid, f"trace-{pid}"))
        try:
            yield
        finally:
            client_process.reset(token)

    async def stop(self, *services: str) -> None:
        """Run `compose stop`."""
        with self.command():
            for service in services:
                await self.world.ask("POST", f"/containers/shop-{service}-1/stop", status=204)

    async def up(self, file: ComposeFile, *, recreate: bool = False, start: bool = True, until: str = "") -> None:
        """Run `compose up`. The client dies before it starts the container `until`."""
        with self.command():
            await self._up(file, recreate=recreate, start=start, until=until)
        await trio.sleep(PAUSE_S)

    async def _up(self, file: ComposeFile, *, recreate: bool, start: bool, until: str) -> None:
        ask = self.world.ask
        labels = {COMPOSE + "project": "shop"}
        await ask("POST", "/networks/create", {"Name": NETWORK, "Labels": labels})
        if self.source == VOLUME:
            await ask("POST", "/volumes/create", {"Name": VOLUME, "Labels": labels | self.volume_labels}, status=201)
        wanted = self._bodies(file)
        own = (row for row in await self.containers() if project_of(row["Labels"]))
        hashes = {row["Names"][0][1:]: row["Labels"][COMPOSE + "config-hash"] for row in own}
        for name in sorted(hashes.keys() - wanted.keys() - self.inactive):
            await self._remove(name)
        for name, body in wanted.items():
            if name not in hashes:
                await ask("POST", f"/containers/create?name={name}", body, status=201)
            elif recreate or hashes[name] != body["Labels"][COMPOSE + "config-hash"]:
                await ask("POST", f"/containers/create?name=new_{name}", body, status=201)
                await self._remove(name)
                await ask("POST", f"/containers/new_{name}/rename?name={name}", status=204)
        self._names |= {row["Id"]: row["Names"][0][1:] for row in await self.containers()}
        for name in takewhile(lambda name: name != until, wanted) if start else ():
            answer = await ask("POST", f"/containers/{name}/start")
            if answer.status >= 400 and self.start_errors is not None:
                self.start_errors.append(answer.json["message"])
                break
            assert answer.status in (204, 304), answer
            if name == "shop-migrate-1":
                if file.damages and self.world.state(name).run == 1:
                    self.write(DAMAGED)
                if file.fault == "slow migration" or (await ask("POST", f"/containers/{name}/wait")).json["StatusCode"]:
                    break

    async def down(self, *, volumes: bool = False) -> None:
        with self.command():
            for row in await self.containers():
                await self._remove(row["Id"])
            await self.world.ask("DELETE", f"/networks/{NETWORK}")
            if volumes:
                await self.world.ask("DELETE", f"/volumes/{VOLUME}", status=204)
        await trio.sleep(PAUSE_S)

    async def _remove(self, name: str) -> None:
        await self.world.ask("POST", f"/containers/{name}/stop")
        await self.world.ask("DELETE", f"/containers/{name}?force=1", status=204)

    def _bodies(self, file: ComposeFile) -> dict[str, dict[str, Any]]:
        after_s = None if file.fault == "slow migration" else 0.1
        migration = Behaviour(after_s=after_s, code=int(file.fault == "failed migration"))
        application = Behaviour(after_s=0.01, code=1) if file.fault == "crash" else Behaviour()
        services = [
            ("db", 1, 0, Behaviour(), ""),
            ("migrate", 1, file.version, migration, "db:service_started:false"),
            ("app", 1, file.version, application, MIGRATED),
            *((file.worker, number + 1, 0, Behaviour(), MIGRATED) for number in range(file.workers)),
        ]
        app_labels = self.app_labels | ({"ishmael.on-failed-update": file.on_failure} if file.on_failure else {})
        bodies = dict(self.others)
        if file.has_bystanders:
            bodies["shop-sidecar-1"] = body_of("sidecar")
            bodies["shop-helper-1"] = body_of("helper", Behaviour(after_s=3), restart="always")
        for service, number, version, behaviour, depends_on in services:
            labels = {"project": "shop", "service": service, "depends_on": depends_on}
            labels |= {"container-number": str(number), "config-hash": str(version)}
            policy = {"Name": "on-failure", "MaximumRetryCount": 3} if service == "app" else {}
            bodies[f"shop-{service}-{number}"] = {
                "Image": self.app_image if service == "app" else IMAGE,
                "Cmd": behaviour.words,
                "Env": [f"VERSION={version}"],
                "Labels": {COMPOSE + key: value for key, value in labels.items()}
                | (app_labels if service == "app" else {})
                | ({"ishmael.snapshot": "/data"} if service == "db" and self.source != VOLUME else {}),
                "HostConfig": {"Binds": [f"{self.source}:/data"], "NetworkMode": NETWORK, "RestartPolicy": policy},
            }
        return bodies
