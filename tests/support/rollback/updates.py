"""Random updates, and the properties that hold for all of them, for a simulated and for a real engine.

The project has a labelled `app`, which depends on `db` and perhaps on the job `migrate`. Only `db` mounts the marked
data, and each new program writes to it when it starts. The properties are read from the events of containers, without
the engine's own idea of trouble.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from random import Random

from engine.aggregates.container import events as e
from engine.aggregates.decider import Recorded
from engine.aggregates.deployment import RollbackRequested, RolledBack
from engine.aggregates.values.container.compose import SERVICE_LABEL
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.labels import ON_FAILED_UPDATE_LABEL

OBSERVATION_S, TIMEOUT_S = 6, 30
LONG_S = TIMEOUT_S + 8
RESTART_S = 10


@dataclass(frozen=True)
class Program:
    """What each run of a container does.

    Attributes:
        ready_s: When its health check begins to pass; None for never.
        exits_s: When it exits with `code`; None for never.
        needs_db: It exits with 1 at once if the database is not ready.
    """

    ready_s: int | None = 0
    exits_s: int | None = None
    code: int = 0
    needs_db: bool = False

    @property
    def serves(self) -> bool:
        return self.ready_s is not None and self.exits_s is None


@dataclass(frozen=True)
class Update:
    """The second version of the project. A program is None if its service is unchanged or, for a migration, absent."""

    app: Program | None = None
    db: Program | None = None
    hook: Program | None = None
    migrate: Program | None = None
    has_check: bool = True
    restart: str = "unless-stopped"
    condition: str = "service_started"

    @property
    def is_sound(self) -> bool:
        """Whether all of it comes to work."""
        app, db = self.app or Program(), self.db or Program()
        may_give_up = app.needs_db and self.restart != "unless-stopped"
        is_migrated = all(job.code == 0 for job in (self.hook, self.migrate) if job)
        return app.serves and db.serves and is_migrated and not may_give_up

    @property
    def essential(self) -> set[str]:
        return {"app", "migrate", "db"} if self.db else {"app", "migrate"}


def random_update(chance: Random) -> Update:
    def service(*, needs_db: bool) -> Program:
        exits_s = chance.choice((None, None, None, None, None, 0, 2, 18, LONG_S + 8))
        ready_s = chance.choice((0, 0, 4, 4, LONG_S, None))
        return Program(ready_s, exits_s, chance.choice((0, 1, 2, 139, 255)), needs_db)

    def job() -> Program | None:
        program = Program(exits_s=chance.choice((0, 3, LONG_S)), code=chance.choice((0, 0, 0, 1, 70)))
        return program if chance.random() < 0.3 else None

    db = service(needs_db=False) if chance.random() < 0.4 else None
    app = service(needs_db=chance.random() < 0.4) if db is None or chance.random() < 0.7 else None
    return Update(
        app=app,
        db=db,
        hook=app and job(),
        migrate=app and job(),
        has_check=chance.random() < 0.7,
        restart=chance.choice(("unless-stopped", "unless-stopped", "no", "on-failure:2")),
        condition=chance.choice(("service_started", "service_healthy")),
    )


def was_rolled_back(log: Sequence[Recorded]) -> bool:
    return any(isinstance(recorded.event, RolledBack) for recorded in log)


def check_trouble_at_rollbacks(log: Sequence[Recorded], essential: Collection[str], step: tuple[int, int]) -> None:
    """Check that an essential service is in trouble whenever a rollback begins.

    `step` has the position of the log after which the clock was set, and by how many ns.
    """
    names: dict[str, str] = {}
    always_up: set[str] = set()
    troubled_until: dict[str, float] = {}
    for recorded in log:
        key = recorded.key
        now_s = (recorded.time_ns - (step[1] if recorded.position > step[0] else 0)) / 1e9
        match recorded.event:
            case e.ContainerCreated(config=config, host=host):
                names[key] = (config.labels or {}).get(SERVICE_LABEL, "")
                if (
                    config.labels
                    and ON_FAILED_UPDATE_LABEL in config.labels
                    and host.restart_policy.name == "unless-stopped"
                ):
                    always_up.add(key)
            case e.ContainerExited(exit_code=0, lost=False) if key in always_up:
                troubled_until[key] = float("inf")
            case e.ContainerExited(exit_code=0) | e.ContainerExited(lost=True) | e.ContainerRemoved():
                troubled_until.pop(key, None)
            case e.ContainerHealthReported(status=HealthStatus.HEALTHY):
                troubled_until.pop(key, None)
            case e.ContainerStopRequested():
                names[key] = ""  # In these histories, what a client has stopped does not run again before a rollback.
            case (
                e.ContainerExited()
                | e.ContainerStartFailed()
                | e.ContainerHealthReported(status=HealthStatus.UNHEALTHY)
            ):
                troubled_until[key] = float("inf")
            case e.ContainerStarted() if key in troubled_until:
                troubled_until[key] = min(troubled_until[key], now_s + RESTART_S)
            case RollbackRequested():
                troubled = {names[each] for each, until in troubled_until.items() if now_s <= until}
                assert troubled.intersection(essential), f"no essential service is in trouble at @{recorded.position}"
