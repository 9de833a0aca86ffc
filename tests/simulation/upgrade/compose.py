"""Makes the requests of Compose and of `docker upgrade` (engine/cli/plugins/upgrade.py) for the project `shop`."""

import hashlib
import json
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import trio

from engine.aggregates.values.container.compose import COMPOSE, project_of
from engine.api.upgrade_gate import TOKEN_HEADER
from engine.lib.clock import SECOND_NS
from tests.simulation.lives import IMAGE, EngineGoneError, Lives
from tests.simulation.machine import Behaviour

NETWORK = "shop_default"
STARTED, HEALTHY, COMPLETED = "service_started", "service_healthy", "service_completed_successfully"
KILLED = -9


@dataclass(frozen=True)
class Service:
    """A service of a Compose file, and what its program does.

    Attributes:
        version: Stands for any other setting.
        mounts: Volumes and folders, as `SOURCE:PATH` or `SOURCE:PATH:ro`.
        is_healthy: The result of its health check; None if it has none.
        network_of: The service whose network namespace it uses.
        hook: What its `pre_start` hook does.
        host: More fields of its `HostConfig`.
        listens: The ports of its program, each with the seconds until it listens.
        writes: What its program writes to each writable mount when it starts; 0 for nothing.
    """

    version: int = 1
    image: str = IMAGE
    restart: str = "unless-stopped"
    replicas: int = 1
    mounts: tuple[str, ...] = ()
    depends_on: Mapping[str, str] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)
    exposed: tuple[int, ...] = ()
    published: tuple[int, ...] = ()
    is_healthy: bool | None = None
    start_period_s: int = 0
    interval_s: int = 4
    network_of: str = ""
    hook: Service | None = None
    host: Mapping[str, Any] = field(default_factory=dict)
    behaviour: Behaviour = field(default_factory=Behaviour)
    listens: Mapping[int, float] = field(default_factory=dict)
    writes: int = 0

    @property
    def hash(self) -> str:
        return hashlib.sha256(repr(replace(self, replicas=1)).encode()).hexdigest()

    @property
    def written(self) -> list[str]:
        return [mount.split(":")[0] for mount in self.mounts if not mount.endswith(":ro")]


File = Mapping[str, Service]
"""The services by name, each after those that it depends on."""


def changed(file: File, name: str, **fields: Any) -> dict[str, Service]:
    """Return a file with the next version of one service."""
    return {**file, name: replace(file[name], version=file[name].version + 1, **fields)}


class ComposeError(Exception):
    """A command of Compose has failed."""


@dataclass
class Result:
    """How `docker upgrade` or `docker rollback` has ended.

    Attributes:
        message: What a webhook would get.
        output: All that the terminal shows.
    """

    exit_code: int = 1
    message: str = ""
    output: str = ""

    def take(self, outcome: Any) -> Result:
        self.exit_code, self.message = outcome["ExitCode"], "\n".join(outcome["Lines"])
        self.output += "\n".join((self.message, *outcome["Details"]))
        return self


class Compose:
    """The clients of one project.

    Attributes:
        network_hash: Stands for the settings of the project's network in the file.
        programs: The service of each container that was seen, by id.
        on_request: Is called with the method and the path before each request of Compose.
        token: That of the last upgrade.
        client: Cancel it to kill `docker upgrade`. Its Compose outlives it.
        command: Cancel it to kill the command of Compose that `docker upgrade` runs.
    """

    def __init__(self, lives: Lives) -> None:
        self._lives = lives
        self._by_hash: dict[str, Service] = {}
        self.network_hash = "1"
        self.programs: dict[str, Service] = {}
        self.on_request: Callable[[str], None] = lambda _request: None
        self.token = ""
        self.client = trio.CancelScope()
        self.command = trio.CancelScope()

    # -- docker upgrade ------------------------------------------------------------------------------------------------

    async def upgrade(self, file: File, **options: Any) -> Result:
        """Run `docker upgrade`, and return when the engine has ended it. `options` are fields of the request."""
        result = Result()
        request = {"Services": {name: _wanted(service) for name, service in file.items()}, **options}
        request["Networks"] = {"default": self.network_hash}
        has_begun = False
        async with trio.open_nursery() as commands:
            with trio.CancelScope() as self.client:
                async with self._lives.stream("POST", "/upgrades/shop/run", request) as pieces:
                    async for piece in pieces:
                        for message in map(json.loads, piece.splitlines()):
                            has_begun = has_begun or "Number" in message
                            if text := message.get("Status") or message.get("message") or message.get("error"):
                                result.output += f"{text}\n"
                            elif "Step" in message:
                                commands.start_soon(self._perform, file, message)
                            elif "Outcome" in message:
                                commands.cancel_scope.cancel()
                                return result.take(message["Outcome"])
                self.command.cancel()
            while has_begun:
                with suppress(EngineGoneError):
                    result.take((await self._lives.ask("GET", "/upgrades/shop/outcome")).json)
                    break
            commands.cancel_scope.cancel()
        return result

    async def _perform(self, file: File, instruction: Any) -> None:
        token = self.token = instruction["Token"]
        code = KILLED
        with trio.CancelScope() as self.command:
            try:
                if instruction["Step"] == "stop":
                    await self.stop(*reversed([name for name in file if name in instruction["Services"]]), token=token)
                else:
                    await self.up(file, instruction["Services"], token=token, force=instruction["ForceRecreate"])
                code = 0
            except ComposeError, EngineGoneError:
                code = 1
        if not self.client.cancel_called:
            with suppress(EngineGoneError):
                await self._lives.ask("POST", f"/upgrades/shop/continue?code={code}", None, {TOKEN_HEADER: token})

    # -- docker compose ------------------------------------------------------------------------------------------------

    async def containers(self, service: str = "", token: str = "") -> list[Any]:
        """Return the containers of the project's services, or of one, as `docker ps --all` has them."""
        rows = await self._ask("GET /containers/json?all=1", token)
        rows = sorted((row for row in rows if project_of(row["Labels"]) == "shop"), key=lambda row: row["Names"])
        for row in rows:
            self.programs[row["Id"]] = self._by_hash.get(row["Labels"][COMPOSE + "config-hash"], Service())
        return [row for row in rows if service in ("", row["Labels"][COMPOSE + "service"])]

    async def stop(self, *services: str, token: str = "") -> None:
        for service in services:
            for row in await self.containers(service, token):
                await self._ask(f"POST /containers/{row['Id']}/stop", token)

    async def down(self) -> None:
        for row in await self.containers():
            await self._remove(row["Id"], "")
        await self._ask(f"DELETE /networks/{NETWORK}", "")

    async def up(self, file: File, only: Collection[str] = (), *, token: str = "", force: bool = False) -> None:
        """Run `up --detach --no-deps`: first create all containers, then start them in order."""
        services = {name: service for name, service in file.items() if not only or name in only}
        self._by_hash |= {service.hash: service for service in file.values()}
        replaced = set(services) if await self._ensure_network(token) or force else set()
        for name, service in services.items():
            if await self._converge(name, service, token, force=not replaced.isdisjoint((name, service.network_of))):
                replaced.add(name)
        for name, service in services.items():
            for other in filter(services.__contains__, service.depends_on):
                await self._await_condition(other, service.depends_on[other], token)
            for row in await self.containers(name, token):
                if service.hook is not None and row["State"] != "running":
                    await self.run(name, service.hook, {"hook": "pre_start"}, token=token)
                await self._ask(f"POST /containers/{row['Id']}/start", token)

    async def run(self, name: str, service: Service, labels: Mapping[str, str], *, token: str = "") -> None:
        """Run a container for one command, wait for its end, and remove it."""
        body = _body(name, replace(service, restart="no"), labels)
        container_id = (await self._ask("POST /containers/create", token, body))["Id"]
        self.programs[container_id] = service
        await self._ask(f"POST /containers/{container_id}/start", token)
        code = (await self._ask(f"POST /containers/{container_id}/wait", token) or {}).get("StatusCode")
        await self._remove(container_id, token)
        if code != 0:
            raise ComposeError(f"a command of {name} has exited with {code}")

    async def _ensure_network(self, token: str) -> bool:
        """Return whether the network was created anew."""
        found = [row for row in await self._ask("GET /networks", token) if row["Name"] == NETWORK]
        if found and found[0]["Labels"].get(COMPOSE + "config-hash") == self.network_hash:
            return False
        if found:
            for row in await self.containers(token=token):
                if NETWORK in row["NetworkSettings"]["Networks"]:
                    await self._ask(f"POST /containers/{row['Id']}/stop", token)
                    await self._ask(f"POST /networks/{NETWORK}/disconnect", token, {"Container": row["Id"]})
            await self._ask(f"DELETE /networks/{NETWORK}", token)
        labels = _labels({"network": "default", "config-hash": self.network_hash}) | {"settings": self.network_hash}
        await self._ask("POST /networks/create", token, {"Name": NETWORK, "Labels": labels})
        return bool(found)

    async def _converge(self, name: str, service: Service, token: str, *, force: bool) -> bool:
        """Give a service its containers, and return whether one was created."""
        rows = {int(row["Labels"][COMPOSE + "container-number"]): row for row in await self.containers(name, token)}
        for number in (number for number in rows if number > service.replicas):
            await self._remove(rows[number]["Id"], token)
        image_id = (await self._ask(f"GET /images/{service.image}/json", token))["Id"]
        has_created = False
        for number in range(1, service.replicas + 1):
            old = rows.get(number)
            if (
                old
                and (old["Labels"][COMPOSE + "config-hash"], old["ImageID"]) == (service.hash, image_id)
                and not force
            ):
                continue
            body = _body(name, service, {"container-number": str(number), "config-hash": service.hash})
            if service.network_of:
                owners = await self.containers(service.network_of, token)
                body["HostConfig"]["NetworkMode"] = f"container:{owners[0]['Id']}"
            final_name = f"shop-{name}-{number}"
            first_name = f"{old['Id'][:12]}_{final_name}" if old else final_name
            await self._ask(f"POST /containers/create?name={first_name}", token, body)
            if old:
                await self._remove(old["Id"], token)
                await self._ask(f"POST /containers/{first_name}/rename?name={final_name}", token)
            has_created = True
        return has_created

    async def _await_condition(self, service: str, condition: str, token: str) -> None:
        for row in await self.containers(service, token) if condition != STARTED else ():
            while True:
                state = (await self._ask(f"GET /containers/{row['Id']}/json", token))["State"]
                health = (state.get("Health") or {}).get("Status")
                has_ended = state["Status"] in ("exited", "created")
                if health == "healthy" if condition == HEALTHY else has_ended and state["ExitCode"] == 0:
                    break
                if has_ended or health == "unhealthy":
                    raise ComposeError(f"the dependency {service} has failed")
                await trio.sleep(0.5)

    async def _remove(self, container_id: str, token: str) -> None:
        await self._ask(f"POST /containers/{container_id}/stop", token)
        await self._ask(f"DELETE /containers/{container_id}?force=1", token)

    async def _ask(self, request: str, token: str, body: Any = None) -> Any:
        self.on_request(request)
        await trio.lowlevel.checkpoint()
        method, path = request.split()
        answer = await self._lives.ask(method, path, body, {TOKEN_HEADER: token} if token else None)
        if answer.status >= 400:
            raise ComposeError(f"{request}: {answer.json['message']}")
        return answer.json


def _labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {COMPOSE + key: value for key, value in {"project": "shop", **labels}.items()}


def _body(name: str, service: Service, labels: Mapping[str, str]) -> dict[str, Any]:
    depends_on = ",".join(f"{other}:{condition}:false" for other, condition in service.depends_on.items())
    probe = Behaviour(after_s=0.01, code=int(not service.is_healthy))
    check = {"Test": ["CMD", *probe.words], "Interval": service.interval_s * SECOND_NS, "Retries": 1}
    return {
        "Image": service.image,
        "Cmd": service.behaviour.words,
        "Labels": _labels({"service": name, "depends_on": depends_on, **labels}) | dict(service.labels),
        "ExposedPorts": {f"{port}/tcp": {} for port in (*service.exposed, *service.published)},
        "Healthcheck": None
        if service.is_healthy is None
        else check | {"StartPeriod": service.start_period_s * SECOND_NS},
        "HostConfig": {
            "Binds": list(service.mounts),
            "NetworkMode": NETWORK,
            "PortBindings": {f"{port}/tcp": [{"HostPort": str(8000 + port)}] for port in service.published},
            "RestartPolicy": {"Name": service.restart},
            **service.host,
        },
    }


def _mounts(service: Service) -> dict[str, object]:
    mounts = (mount.split(":") for mount in service.mounts)
    return {path: {"Source": source, "IsWritable": not mode} for source, path, *mode in mounts}


def _wanted(service: Service) -> dict[str, object]:
    return {
        "Hash": service.hash,
        "Image": service.image,
        "Replicas": service.replicas,
        "HookImages": [service.hook.image] if service.hook else [],
        "Mounts": _mounts(service),
        "HelperMounts": list(_mounts(service.hook).items()) if service.hook else [],
        "Networks": ["default"],
        "DependsOn": dict(service.depends_on),
        "SharesWith": [service.network_of] if service.network_of else [],
        "Labels": dict(service.labels),
    }
