"""Clients of a simulated engine: each sends random requests, one after the other, all about the same few objects.

Owns: the set of requests. Checks only that no response reports a bug, whatever happens at the same time.
"""

import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any
from urllib.parse import quote

import trio

from engine.lib.clock import SECOND_NS
from tests.simulation.lives import IMAGE, Answer, EngineGoneError, Lives
from tests.simulation.machine import Behaviour
from tests.simulation.upgrade.compose import STARTED, Compose, ComposeError, Service, changed
from tests.support.images import layer_of

NAMES = ("web", "db", "job", "app", "log")
NETWORKS = ("front", "back")
VOLUMES = ("data", "logs")
SNAPSHOTS = ("one", "two")
POLICIES = ("no", "no", "no", "always", "unless-stopped", "on-failure", "on-failure:2")
REQUEST_S_MAX = 900.0
"""In virtual time: no request may take longer, not even during faults."""
WAIT_S = 20.0
"""How long a client waits for a container that may never end."""
EXPECTED = frozenset({200, 201, 204, 304, 400, 403, 404, 409, 500})


class Client:
    def __init__(self, lives: Lives, random: Random, number: int) -> None:
        self._lives = lives
        self._random = random
        self.number = number
        self.violations: list[str] = []
        self.waiting_for = ""
        self.log: list[str] = []

    async def run(self, steps: int) -> None:
        verbs: list[tuple[int, Callable[[], Awaitable[None]]]] = [
            (9, self.create), (12, self.start), (4, self.stop), (4, self.kill), (3, self.restart), (3, self.pause),
            (4, self.unpause), (2, self.rename), (2, self.update), (5, self.remove), (5, self.exec), (2, self.wait),
            (1, self.prune), (2, self.read), (2, self.create_network), (1, self.remove_network), (3, self.connect),
            (2, self.disconnect), (1, self.create_volume), (1, self.remove_volume), (4, self.rest), (2, self.build),
            (4, self.snapshot), (2, self.restore_snapshot), (1, self.clone), (1, self.remove_snapshot),
            (5, self.undo), (1, self.forget),
            (3, self.deploy), (2, self.roll_back), (3, self.compose_up),
        ]  # fmt: skip
        for _ in range(steps):
            verb = self._random.choices([verb for _, verb in verbs], [weight for weight, _ in verbs])[0]
            try:
                await verb()
            except EngineGoneError:
                self.log.append("cut")

    async def ask(self, method: str, path: str, body: Any = None) -> Answer:
        """Send a request with a deadline. An unexpected status, or a message about a bug, is a violation."""
        self.waiting_for = f"{method} {path} since {trio.current_time():.3f}"
        patience_s = WAIT_S if "/wait" in path else REQUEST_S_MAX
        with trio.move_on_after(patience_s):
            answer = await self._lives.ask(method, path, body)
            line = f"{trio.current_time():.3f} client {self.number}: {method} {path}: {answer.status}"
            if answer.status >= 400:
                line += f" {answer.body.decode().strip()[:200]}"
            self.log.append(line)
            bug = answer.status in (200, 500) and b"internal error" in answer.body
            bug |= b"ids of its own" in answer.body  # the machine has a pool, without which no lease would be simulated
            if answer.status not in EXPECTED or bug:
                self.violations.append(line)
            self.waiting_for = ""
            return answer
        if "/wait" not in path:  # waiting for a container that never ends takes forever
            self.violations.append(f"no answer within {REQUEST_S_MAX:g} s: {self.waiting_for}")
        self.waiting_for = ""
        raise EngineGoneError(path)

    # -- containers ----------------------------------------------------------------------------------------------------

    @property
    def some(self) -> str:
        """Return a container's name, mostly an existing one."""
        names = sorted(self._lives.names)
        return self._random.choice(names if names and self._random.random() < 0.9 else NAMES)

    def behaviour(self) -> Behaviour:
        r = self._random
        return Behaviour(
            after_s=r.choice((None, None, None, 0.0, 0.05, 1.0, 15.0)),
            code=r.choice((0, 0, 1, 3, 42)),
            on_term=r.choice((143, 143, 0, 7, None)),
            linger_s=r.choice((0.0, 0.0, 0.2, 4.0)),
        )

    async def create(self) -> None:
        r = self._random
        command = self.behaviour().words if r.random() < 0.93 else ["nosuchcmd"]
        policy, _, tries = r.choice(POLICIES).partition(":")
        removed = policy == "no" and r.random() < 0.3
        mode = r.choice(("bridge", "bridge", "none", "host", *NETWORKS, f"container:{self.some}"))
        host: dict[str, Any] = {
            "NetworkMode": mode,
            "AutoRemove": removed,
            "RestartPolicy": {"Name": policy, "MaximumRetryCount": int(tries or 0)},
        }
        if r.random() < 0.4:
            host["Binds"] = [f"{r.choice(VOLUMES)}:/data"]
        body: dict[str, Any] = {"Image": IMAGE, "Cmd": command, "HostConfig": host}
        if r.random() < 0.2:
            body["Volumes"] = {"/anonymous": {}}
        if r.random() < 0.3 and not mode.startswith("container:"):
            body["ExposedPorts"] = {"80/tcp": {}}
            host["PortBindings"] = {"80/tcp": [{"HostPort": r.choice(("", "8080", "8081"))}]}
            body["Labels"] = {"ishmael.hold-ports": "false" if removed else "true"}
        if r.random() < 0.15:
            check = Behaviour(after_s=r.choice((0.01, 3.0)), code=r.choice((0, 0, 1))).words
            body["Healthcheck"] = {"Test": ["CMD", *check], "Interval": 10**9, "Timeout": 2 * 10**9, "Retries": 2}
        if r.random() < 0.2 and mode in NETWORKS:
            body["NetworkingConfig"] = {"EndpointsConfig": {mode: {"Aliases": ["alias"]}}}
        if r.random() < 0.3:
            host["SecurityOpt"] = ["userns=auto"]
        name = self._random.choice(NAMES)
        created = await self.ask("POST", f"/containers/create?name={name}", body)
        if created.status in (201, 409):
            self._lives.names.add(name)

    async def start(self) -> None:
        await self.ask("POST", f"/containers/{self.some}/start")

    async def stop(self) -> None:
        await self.ask("POST", f"/containers/{self.some}/stop?t={self._random.choice((0, 1, 5))}")

    async def kill(self) -> None:
        signal = self._random.choice(("", "KILL", "TERM", "HUP", "USR1"))
        await self.ask("POST", f"/containers/{self.some}/kill" + (f"?signal={signal}" if signal else ""))

    async def restart(self) -> None:
        await self.ask("POST", f"/containers/{self.some}/restart?t={self._random.choice((0, 1, 5))}")

    async def pause(self) -> None:
        await self.ask("POST", f"/containers/{self.some}/pause")

    async def unpause(self) -> None:
        await self.ask("POST", f"/containers/{self.some}/unpause")

    async def rename(self) -> None:
        await self.ask("POST", f"/containers/{self.some}/rename?name={self.some}")

    async def update(self) -> None:
        policy, _, tries = self._random.choice(POLICIES).partition(":")
        body = {"Memory": self._random.choice((0, 64 << 20)), "MemorySwap": -1}
        if self._random.random() < 0.7:
            body["RestartPolicy"] = {"Name": policy, "MaximumRetryCount": int(tries or 0)}
        await self.ask("POST", f"/containers/{self.some}/update", body)

    async def remove(self) -> None:
        force, volumes = self._random.choice((0, 1, 1)), self._random.choice((0, 1))
        name = self.some
        removed = await self.ask("DELETE", f"/containers/{name}?force={force}&v={volumes}")
        if removed.status in (204, 404):
            self._lives.names.discard(name)

    async def exec(self) -> None:
        command = self.behaviour().words if self._random.random() < 0.9 else ["nosuchcmd"]
        created = await self.ask("POST", f"/containers/{self.some}/exec", {"Cmd": command})
        if created.status == 201:
            exec_id = created.json["Id"]
            await self.ask("POST", f"/exec/{exec_id}/start", {"Detach": True})
            await self.ask("GET", f"/exec/{exec_id}/json")

    async def wait(self) -> None:
        condition = self._random.choice(("not-running", "next-exit", "removed"))
        await self.ask("POST", f"/containers/{self.some}/wait?condition={condition}")

    async def prune(self) -> None:
        await self.ask("POST", "/containers/prune")

    async def read(self) -> None:
        filters = quote(json.dumps({"status": [self._random.choice(("running", "exited", "paused"))]}))
        await self.ask("GET", self._random.choice(("/containers/json?all=1", f"/containers/json?filters={filters}")))
        await self.ask("GET", f"/containers/{self.some}/json")

    async def rest(self) -> None:
        await trio.sleep(self._random.choice((0.0, 0.01, 0.5, 5.0)) * self._random.random())

    async def undo(self) -> None:
        name = self._random.choice(("", "", "", *NAMES, *NETWORKS, *VOLUMES))
        new_name = self._random.choice(NAMES if name in NAMES else NETWORKS if name in NETWORKS else VOLUMES)
        renaming = f"&as={new_name}" if name and self._random.random() < 0.2 else ""
        replacing = "&replace=1" if self._random.random() < 0.3 else ""
        restored = await self.ask("POST", f"/undo/restore?name={name}{renaming}{replacing}")
        if restored.status == 200:
            self._lives.names.update(item["Name"] for item in restored.json["Objects"] if item["Type"] == "container")

    async def forget(self) -> None:
        await self.ask("POST", "/undo/forget" + self._random.choice(("", "?all=1", f"?name={self.some}")))

    # -- networks and volumes ------------------------------------------------------------------------------------------

    async def build(self) -> None:
        """A copy and a process, which sometimes fails; the same again is found."""
        r = self._random
        command = Behaviour(after_s=r.choice((0.01, 1.0)), code=r.choice((0, 0, 0, 1))).words
        network = r.choice(("", *NETWORKS))
        context = layer_of(
            {"Dockerfile": f"FROM {IMAGE}\nCOPY f /f\nRUN {json.dumps(command)}\n".encode(), "f": b"text"}
        )
        fresh = r.choice(("", "&nocache=1"))
        await self.ask("POST", f"/build?t=built&networkmode={network}{fresh}", context)

    async def create_network(self) -> None:
        body = {"Name": self._random.choice(NETWORKS), "Internal": self._random.random() < 0.2}
        await self.ask("POST", "/networks/create", body)

    async def remove_network(self) -> None:
        await self.ask("DELETE", f"/networks/{self._random.choice(NETWORKS)}")

    async def connect(self) -> None:
        await self.ask("POST", f"/networks/{self._random.choice(NETWORKS)}/connect", {"Container": self.some})

    async def disconnect(self) -> None:
        network = self._random.choice((*NETWORKS, "bridge"))
        force = self._random.random() < 0.3
        await self.ask("POST", f"/networks/{network}/disconnect", {"Container": self.some, "Force": force})

    async def create_volume(self) -> None:
        await self.ask("POST", "/volumes/create", {"Name": self._random.choice(VOLUMES)})

    async def remove_volume(self) -> None:
        await self.ask("DELETE", f"/volumes/{self._random.choice(VOLUMES)}")

    # -- snapshots -----------------------------------------------------------------------------------------------------

    async def snapshot(self) -> None:
        subject = self._random.choice((*VOLUMES, self.some))
        await self.ask("POST", f"/snapshots/create?of={subject}&name={self._random.choice(SNAPSHOTS)}")

    async def restore_snapshot(self) -> None:
        await self.ask("POST", f"/snapshots/restore?snapshot=@{self._random.choice(SNAPSHOTS)}")

    async def clone(self) -> None:
        name, source = self._random.sample(VOLUMES, 2)
        options = {"from": source + self._random.choice(("", "@one"))}
        await self.ask("POST", "/volumes/create", {"Name": name, "DriverOpts": options})

    async def remove_snapshot(self) -> None:
        await self.ask("DELETE", f"/snapshots/@{self._random.choice(SNAPSHOTS)}")

    # -- dependencies --------------------------------------------------------------------------------------------------

    async def compose_up(self) -> None:
        """Run some services that depend on each other, perhaps in a circle. Some crash, and some are never healthy."""
        r = self._random
        names = sorted(r.sample(NAMES, len(NAMES)), key=self._lives.names.__contains__)[:3]
        conditions = ("service_started", "service_healthy", "service_healthy", "service_completed_successfully")
        for index, name in enumerate(names):
            needed = names[:index] if r.random() < 0.8 else r.sample(NAMES, 2)
            labels = {"project": "site", "service": name, "config-hash": "1"}
            labels["depends_on"] = ",".join(f"{service}:{r.choice(conditions)}:false" for service in needed)
            check = Behaviour(after_s=0.01, code=r.choice((0, 0, 1))).words
            body = {
                "Image": IMAGE,
                "Cmd": Behaviour(after_s=r.choice((None, None, 15.0)), on_term=r.choice((143, None))).words,
                "Labels": {f"com.docker.compose.{key}": value for key, value in labels.items()}
                | {"ishmael.on-unhealthy": r.choice(("restart", "none"))},
                "Healthcheck": {"Test": ["CMD", *check], "Interval": 5 * 10**9, "Retries": 1},
                "HostConfig": {"RestartPolicy": {"Name": r.choice(("no", "always", "always", "on-failure"))}},
            }
            if (await self.ask("POST", f"/containers/create?name={name}", body)).status in (201, 409):
                self._lives.names.add(name)
            await self.ask("POST", f"/containers/{name}/start")
        if r.random() < 0.5:  # Otherwise, their restart policies would rarely start them together.
            self._lives.end_all_containers()

    # -- rollbacks -----------------------------------------------------------------------------------------------------

    async def deploy(self) -> None:
        """Create or replace a project's services, upgrade them, and go back."""
        r = self._random
        compose = Compose(self._lives)
        store = Service(mounts=("data:/data",), restart=r.choice(("no", "always")))
        api = replace(store, depends_on={"store": STARTED}, host={"SecurityOpt": ["userns=auto"]})
        file = {"store": store, "api": api}
        with suppress(ComposeError):
            await compose.up(file)
        behaviour = r.choice((Behaviour(), Behaviour(after_s=1, code=1)))
        file = changed(file, r.choice(list(file)), behaviour=behaviour)
        with trio.move_on_after(2 * REQUEST_S_MAX) as limit:
            result = await compose.upgrade(file, Timeout=10 * SECOND_NS)
            self.log.append(f"{trio.current_time():.3f} client {self.number}: upgrade: {result.output}")
        if limit.cancelled_caught or "internal error" in result.output:
            self.violations.append(f"an upgrade has not ended well: {self.log[-1:]}")
        await self.roll_back()

    async def roll_back(self) -> None:
        name = self._random.choice(("shop", "shop", "shop-api-1", self.some))
        if self._random.random() < 0.1:
            await self.ask("DELETE", f"/upgrades/{name}")
        else:
            await self.ask("POST", f"/upgrades/{name}/rollback?with-data={self._random.choice((0, 1))}")
