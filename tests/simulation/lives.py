"""The successive processes of one engine on one machine: started, killed at any step, and started again with the
contents of the disk.

Owns: the engine under test (the real composition, with its log in a memory file system), requests to its application,
and its death. A death is one step between two steps of any task: the gate of the drivers is closed, the files are
copied as they are (after a power failure only the written parts), and then the tasks are cancelled. Whatever they still
do has no effect on the machine or on the copied files.
"""

import contextlib
import json
import logging
import math
import shutil
import traceback
from collections.abc import AsyncIterator, Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any, cast

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause, Command
from engine.aggregates.image.image import AddImage
from engine.aggregates.values.ids import Digest, ImageID
from engine.aggregates.values.image.descriptor import OCI_CONFIG, Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.target import image_alone
from engine.api.http.app import EngineApp
from engine.api.http.peer import Peer
from engine.builder.facade import Builder
from engine.config.daemon import ConfigError, DaemonConfig
from engine.config.disk import DiskConfig
from engine.daemon.engine import Engine
from engine.daemon.reactors import Loaders
from engine.lib.errors import DriverError
from engine.planning.image.names import change_names
from engine.projections.images import Images
from engine.swarm.node.membership import Membership
from tests.simulation.disk import Files
from tests.simulation.drivers.all_drivers import HOST_PROFILE, simulated_drivers
from tests.simulation.faults import Faults, Gate, SeededEntropy, SimulatedClock
from tests.simulation.machine import Machine
from tests.support.images import digest

IMAGE = "busybox:latest"
CANONICAL = "docker.io/library/busybox:latest"
CONFIG = json.dumps(
    {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Cmd": ["act", "", "0", "143", "0"], "Env": ["PATH=/bin"]},
        "rootfs": {"type": "layers", "diff_ids": []},
    }
).encode()
LOG_FILES = ("events.db", "keys.db")
VIEW_FILES = ("views.db", "views-events.db")
START_AGAIN_S = 1.0
REFUSED_STARTS_MAX = 20
"""The maximal number of successive starts that may fail."""
CLIENT_PID = 2**22
client_process: ContextVar[tuple[int, str] | None] = ContextVar("client_process", default=None)
"""The pid and the trace id of the task's command. By default, a task is a client without traces that never ends."""
"""No process has this pid (PID_MAX_LIMIT), so the engine finds nothing about the client in the real /proc."""


class EngineGoneError(Exception):
    """The engine died before it responded."""


def image_of(config: bytes, reference: str, now_ns: int) -> tuple[Command, ...]:
    """Return the commands for an image without layers, from its configuration."""
    image_id = ImageID(digest(config))
    add = AddImage(
        image_id=image_id,
        at=now_ns,
        platform=Platform(os="linux", architecture="amd64"),
        created_at=0,
        layers=(),
        config=Descriptor(media_type=OCI_CONFIG, digest=Digest(image_id), size=len(config)),
        labels={},
    )
    return (add, *change_names(Images(), {reference: image_alone(image_id)}, now_ns))


@dataclass
class Answer:
    status: int
    body: bytes
    headers: dict[bytes, bytes] = field(default_factory=dict)

    @property
    def json(self) -> Any:
        return json.loads(self.body) if self.body else None


@dataclass
class _Request:
    scope: dict[str, Any]
    body: bytes
    done: trio.Event = field(default_factory=trio.Event)
    answer: Answer | None = None
    pieces: trio.MemorySendChannel[bytes] | None = None
    """Gets the body as it is sent."""
    disconnected: trio.Event = field(default_factory=trio.Event)


class Complaints(logging.Handler):
    """Collects bugs that the engine logged: exceptions other than errors of the system."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.found: list[str] = []
        self.alive = lambda: True

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if error is not None and not isinstance(error, DriverError) and self.alive():
            trace = "".join(traceback.format_exception(error))
            self.found.append(f"{record.getMessage()}: {error!r}\n{trace}")


class Lives:
    """`run` keeps an engine running until cancelled. `disk` is the directory of the current one."""

    def __init__(self, root: Path, random: Random, machine: Machine, faults: Faults) -> None:
        self._root = root
        self._random = random
        self._machine = machine
        self._faults = faults
        self._entropy = SeededEntropy(random)
        self._scope: trio.CancelScope | None = None
        self._requests: trio.Nursery | None = None
        self._gate = Gate()
        self._app: Any = None
        self.engine: Engine | None = None
        self.up = trio.Event()
        self.number = 0
        self.disk = root / "0"
        self.disk.mkdir()
        self.disk_config = DiskConfig()
        self.settings: dict[str, Any] = {}
        self.refused_starts = 0
        self._refused_in_a_row = 0
        self.stopping = False
        self.log: list[str] = []
        self.names: set[str] = set()
        """The names of containers that clients have created and whose removal they have not seen."""
        self.promised: dict[int, bytes] = {}
        """For each reply to a client: the position of the log's end, and its seal."""

    # -- starts and deaths ---------------------------------------------------------------------------------------------

    async def run(self) -> None:
        while not self.stopping:
            await self._life()
            if not self.stopping:
                await trio.sleep(self._random.choice((0.0, START_AGAIN_S, 20.0)) * self._random.random())

    async def _life(self) -> None:
        self.number += 1
        self._gate = Gate()
        current_disk = self.disk
        engine = self._compose()
        started_at = trio.current_time()
        self._faults.spared = self._refused_in_a_row >= REFUSED_STARTS_MAX
        try:
            with trio.CancelScope() as self._scope:
                async with engine.running():
                    assert not engine.damage, engine.damage  # a power failure does not damage synced data
                    await self._add_image(engine)
                    self._faults.spared, self._refused_in_a_row = False, 0
                    async with trio.open_nursery() as requests:
                        await trio.lowlevel.checkpoint()  # needed if the engine died or was stopped before it was ready
                        self._requests, self.engine, self._app = requests, engine, engine.app
                        self.log.append(
                            f"{trio.current_time():.3f} engine {self.number} is up, begun at {started_at:.3f}"
                        )
                        self.up.set()
                        try:
                            await trio.sleep_forever()
                        finally:  # also if the engine ends by itself, which is reported below
                            self._let_nobody_in()
        except* (DriverError, ConfigError) as group:
            # A start may fail because of a fault; a service manager would start the engine again.
            if not self._faults.on or self.engine is not None:
                raise
            self.refused_starts += 1
            self._refused_in_a_row += 1
            self.log.append(f"{trio.current_time():.3f} engine {self.number} did not start: {group.exceptions}")
        finally:
            self.engine = self._app = self._requests = self._scope = None
        if self.disk != current_disk:
            shutil.rmtree(current_disk)

    def _compose(self) -> Engine:
        drivers = simulated_drivers(self._machine, self._gate, self._faults)
        return Engine(
            DaemonConfig(data_root=str(self.disk), disk=self.disk_config, **self.settings),
            drivers,
            replace(HOST_PROFILE, read_file=lambda path: self._machine.files.get(path, "")),
            SimulatedClock(),
            self._entropy,
            Loaders(builder=lambda: Builder, swarm=lambda: Membership),
        )

    def die(self, *, views_lost: bool = False) -> None:
        """Kill the engine in one step, as with kill -9. With `views_lost`, derived state had not reached the disk."""
        if self._scope is None or self._gate.shut:
            return
        self.log.append(f"{trio.current_time():.3f} engine {self.number} dies")
        self._leave(dict.fromkeys((*LOG_FILES, *(() if views_lost else VIEW_FILES)), shutil.copy))

    def lose_power(self, before: Files) -> None:
        """Stop engine and machine in one step. The current write is damaged, and unsynced files may be lost."""
        if self._scope is None or self._gate.shut:
            return
        self.log.append(f"{trio.current_time():.3f} engine {self.number} loses its power")
        disk = self._faults.disk
        ways: dict[str, Callable[[Path, Path], object]] = {}
        ways |= {name: lambda path, to: disk.copy(path, to, before) for name in LOG_FILES}
        ways |= dict.fromkeys(VIEW_FILES, disk.copy_unsynced)
        self._leave(ways)
        self._machine.reboot()

    def end_all_containers(self) -> None:
        """Lose the supervisor, unless the faults are over."""
        if self._faults.on:
            self.log.append(f"{trio.current_time():.3f} the supervisor is lost")
            self._machine.lose_supervisor()

    def _leave(self, ways: Mapping[str, Callable[[Path, Path], object]]) -> None:
        """Mark the engine as dead. `ways` says how each file is copied for the next engine."""
        self._gate.shut = True
        copied = self._root / str(self.number)
        copied.mkdir()
        for name, copy in {**ways, "engine-id": shutil.copy}.items():
            for suffix in ("", "-wal"):
                with contextlib.suppress(FileNotFoundError):
                    copy(self.disk / (name + suffix), copied / (name + suffix))
        self.disk = copied
        self._take_down()

    def stop(self) -> None:
        """SIGTERM."""
        if self._scope is not None and not self._gate.shut:
            self.log.append(f"{trio.current_time():.3f} engine {self.number} is stopped")
            self._take_down()

    def _take_down(self) -> None:
        """Accept no more requests, and cancel all tasks."""
        assert self._scope is not None
        self._let_nobody_in()
        self._scope.cancel()

    def _let_nobody_in(self) -> None:
        self._requests = None
        if self.up.is_set():
            self.up = trio.Event()

    @property
    def dying(self) -> bool:
        return self._gate.shut

    async def _add_image(self, engine: Engine) -> None:
        image_id = ImageID(digest(CONFIG))
        store = engine.store
        if store.views.images.get(image_id) is not None:
            return
        self._machine.blobs[image_id] = CONFIG
        commands = image_of(CONFIG, CANONICAL, store.clock.now_ns())
        await store.log.execute(*commands, cause=Cause(actor="simulation", correlation="image"))

    # -- requests ------------------------------------------------------------------------------------------------------

    async def ask(self, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None) -> Answer:
        """Send one request to the running engine, or to the next one.

        Raises:
            EngineGoneError: The engine died before it responded.
        """
        request = await self._begin(method, path, body, headers or {})
        await request.done.wait()
        if request.answer is None:
            raise EngineGoneError(f"{method} {path}")
        return request.answer

    @contextlib.asynccontextmanager
    async def stream(self, method: str, path: str, body: Any) -> AsyncIterator[trio.MemoryReceiveChannel[bytes]]:
        """Yield the pieces of an answer, which end early if the engine dies. The client disconnects after the block."""
        sending, receiving = trio.open_memory_channel[bytes](math.inf)
        request = await self._begin(method, path, body, {}, sending)
        try:
            yield receiving
        finally:
            request.disconnected.set()

    async def _begin(
        self,
        method: str,
        path: str,
        body: Any,
        more_headers: Mapping[str, str],
        pieces: trio.MemorySendChannel[bytes] | None = None,
    ) -> _Request:
        while self._requests is None:
            await self.up.wait()
        path, _, query = path.partition("?")
        pid, request_id = client_process.get() or (CLIENT_PID, self._entropy.token(4).hex())
        headers = [(b"host", b"localhost"), (b"x-request-id", request_id.encode())]
        headers += [(name.lower().encode(), value.encode()) for name, value in more_headers.items()]
        payload = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        if payload:
            headers += [(b"content-type", b"application/json"), (b"content-length", str(len(payload)).encode())]
        scope = {
            "type": "http",
            "scheme": "http",
            "http_version": "1.1",
            "method": method,
            "path": f"/v1.53{path}",
            "raw_path": path.encode(),
            "query_string": query.encode(),
            "headers": headers,
            "state": {"peer": Peer(uid=0, gid=0, pid=pid)},
        }
        request = _Request(scope, payload, pieces=pieces)
        assert self._requests is not None
        self._requests.start_soon(self._handle, request, self._app, name=f"{method} {path}")
        return request

    def _promise(self) -> None:
        """A client that got a reply may rely on all earlier events."""
        assert self.engine is not None
        recorder = self.engine.store.log._recorder
        self.promised[recorder.position] = recorder.chain_hash

    async def _handle(self, request: _Request, app: EngineApp) -> None:
        status, headers, pieces, body_sent = 0, {}, [], False

        async def receive() -> Any:
            nonlocal body_sent
            if body_sent:
                await request.disconnected.wait()
                return {"type": "http.disconnect"}
            body_sent = True
            return {"type": "http.request", "body": request.body, "more_body": False}

        async def send(message: Any) -> None:
            nonlocal status
            await trio.lowlevel.checkpoint()
            status = message.get("status", status)
            headers.update(message.get("headers", ()))
            pieces.append(message.get("body", b""))
            if request.pieces is not None and not self._gate.shut:
                request.pieces.send_nowait(pieces[-1])

        try:
            await app(cast(Any, request.scope), receive, send)
            if not self._gate.shut:
                self._promise()
                request.answer = Answer(status, b"".join(pieces), headers)
        finally:
            request.done.set()
            if request.pieces is not None:
                request.pieces.close()
