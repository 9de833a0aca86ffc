"""An application served on a temporary unix socket, and small clients that run in threads."""

import contextlib
import http.client
import socket
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import trio

from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.values.network.drivers import DOCKERS
from engine.api.http.app import EngineApp
from engine.api.http.listener import serve_api
from engine.api.routes.container import checkpoints
from engine.api.routes.system import events, info
from engine.config.daemon import DaemonConfig
from engine.drivers.linux.diagnostics.facts import LinuxHost
from engine.drivers.linux.host.devices import LinuxHostDevices
from engine.drivers.plugins.catalog import HostPlugins
from engine.eventlog.store import StateStore
from engine.eventlog.vault import Vault
from engine.lib.clock import SystemClock
from engine.lib.entropy import SystemEntropy
from engine.operations.container.checkpoints import CheckpointOperations
from engine.operations.swarm.access import SwarmAccess
from engine.planning.claims import Claims
from engine.projections.containers import Containers
from engine.projections.events.feed import EventsFeed
from engine.projections.execs import Execs
from engine.projections.images import Images
from engine.projections.networks import Networks
from engine.projections.views import Views
from engine.projections.volumes import Volumes
from engine.reactors.settings import LiveSettings
from tests.deadlines import DEADLINE_S

CONFIG = DaemonConfig(storage_driver="overlay2")


def store(**changes: Any) -> StateStore:
    """Return a store without a log, for routes that need none."""
    fields: dict[str, Any] = {
        "log": None,
        "vault": Vault(Path("keys.db"), SystemEntropy()),  # never opened
        "views": Views(
            containers=Containers(),
            images=Images(),
            networks=Networks(),
            volumes=Volumes(),
            execs=Execs(),
            events=EventsFeed(),
        ),
        "clock": SystemClock(),
        "steady_clock": SystemClock(),
        "entropy": SystemEntropy(),
        "engine_id": "b3c1f3a2-0000-4000-8000-000000000000",
    }
    fields |= changes
    return StateStore(claims=Claims(fields["views"], fields["log"]), **fields)


class Client(http.client.HTTPConnection):
    """The standard library's client over a unix socket. Blocking."""

    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=DEADLINE_S)
        self._path = path

    def connect(self) -> None:
        self.sock = connected(self._path)

    def ask(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> tuple[int, dict[str, str], bytes]:
        self.request(method, path, body=body, headers=headers or {})
        response = self.getresponse()
        return response.status, {name.lower(): value for name, value in response.getheaders()}, response.read()


def connected(path: str) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(DEADLINE_S)
    sock.connect(path)
    return sock


class Served:
    """The address of the application, and simple requests to it."""

    def __init__(self, path: str, nursery: trio.Nursery) -> None:
        self.path = path
        self.nursery = nursery

    async def ask(self, method: str, path: str, **rest: Any) -> tuple[int, dict[str, str], bytes]:
        """Send one request on its own connection."""

        def run() -> tuple[int, dict[str, str], bytes]:
            with contextlib.closing(Client(self.path)) as client:
                return client.ask(method, path, **rest)

        return await in_thread(run)


async def in_thread(work: Callable[[], Any]) -> Any:
    with trio.fail_after(2 * DEADLINE_S):
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True)


def small_app(engine: StateStore, config: DaemonConfig = CONFIG) -> EngineApp:
    """Return an application with the routes that need few components."""
    host: Any = SimpleNamespace(rules=RuleFacts(cpus=frozenset({0})), traits=SimpleNamespace(init_path=""))
    networks: Any = SimpleNamespace(drivers=DOCKERS)
    unused: Any = None
    settings = LiveSettings(config, host)
    drivers = info.InfoDrivers(LinuxHost(), LinuxHostDevices(), HostPlugins(()), networks)
    app = EngineApp()
    app.register_blueprint(info.blueprint(engine, settings, SwarmAccess(engine, unused), tuple, tuple, drivers))
    app.register_blueprint(events.blueprint(engine))
    app.register_blueprint(checkpoints.blueprint(CheckpointOperations(engine, settings, unused, unused)))
    return app


@contextlib.asynccontextmanager
async def served(
    register: Callable[[EngineApp], None] | None = None,
    *,
    grace_s: float = 0.2,
    config: DaemonConfig = CONFIG,
    **changes: Any,
) -> AsyncIterator[Served]:
    """Serve an application with the system routes and those of `register`."""
    app = small_app(store(**changes), config)
    if register is not None:
        register(app)
    with tempfile.TemporaryDirectory() as directory:
        path = str(Path(directory) / "engine.sock")
        sock = socket.socket(socket.AF_UNIX)
        sock.bind(path)
        sock.listen(128)
        async with trio.open_nursery() as nursery:
            await nursery.start(lambda *, task_status: serve_api(app, [sock], grace_s=grace_s, task_status=task_status))
            yield Served(path, nursery)
            nursery.cancel_scope.cancel()
        sock.close()
