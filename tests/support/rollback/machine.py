"""Histories of a Compose project, on an engine and in the reference model.

The project `shop` has a service `db` with the marked volume `shop_data`, a job `migrate`, a service `app`, and optional
workers. The data is a number. A migration that damages it does so in its first run. A host can instead keep
it in a marked bind folder, which `down -v` does not remove.

A history may have two bystanders, which mount no data and on which nothing depends: a `sidecar` that can break, and a
`helper` that exits with 0 and is restarted.
"""

from __future__ import annotations

import sys
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Protocol

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from tests.support.rollback.model import Deployment, Project, Volume

DAMAGED = 666
BYSTANDERS = ("/shop-sidecar-1", "/shop-helper-1")
FAULTS = st.sampled_from(("failed migration", "", "damage", "crash"))
SIDECARS = st.sampled_from(("broken", "working", ""))


@dataclass(frozen=True)
class ComposeFile:
    """A version of the project.

    Attributes:
        fault: "", "damage", "failed migration" (which also damages the data), "crash" (of the application), or "slow
            migration" (which runs until the test ends it).
        on_failure: The application's label `ishmael.on-failed-update`, or "".
    """

    version: int = 1
    fault: str = ""
    worker: str = "worker"
    workers: int = 0
    on_failure: str = ""
    has_bystanders: bool = False

    @property
    def damages(self) -> bool:
        return self.fault in ("damage", "failed migration")

    @property
    def fails(self) -> bool:
        return self.fault in ("failed migration", "crash")


class Host(Protocol):
    """An engine with Compose. Each method returns when the containers have come to rest."""

    has_folder: bool

    def up(self, file: ComposeFile, *, recreate: bool, start: bool) -> None: ...

    def down(self, *, volumes: bool) -> None: ...

    def request(self, method: str, path: str) -> tuple[int, Any]: ...

    def containers(self) -> list[dict[str, Any]]:
        """Return the rows of `GET /containers/json?all=1`."""

    def read(self) -> int | None:
        """Return the data; None if the volume does not exist."""

    def write(self, data: int) -> None: ...

    def set_sidecar(self, *, is_broken: bool) -> None:
        """Let the sidecar exit with 1, now and after each start; or let its next start succeed."""

    def set_folder(self, *, is_exchanged: bool) -> None:
        """Put another directory in the place of the marked folder, or bring the right one back."""

    def let_observation_pass(self, verdicts: dict[int, str]) -> None:
        """Let the observation period pass, after which the deployments must have these verdicts."""

    def expect(self, verdicts: dict[int, str]) -> None:
        """Check that the deployments with these numbers are listed, once the engine has had its time."""

    def close(self) -> None: ...


class Histories(RuleBasedStateMachine):
    def __init__(self, host: Host) -> None:
        super().__init__()
        self.host = host
        self.model = Project()
        self.file = ComposeFile()
        self.numbers = count(2)
        self.started: set[str] = set()
        self.pruned: set[str] = set()
        self.removed_volume: Volume | None = None
        self.last_down: tuple[frozenset[str], Volume | None] | None = None

    def teardown(self) -> None:
        """End every history that has not failed with a rollback, which shows whether the right data was kept."""
        with closing(self.host):
            if sys.exception() is None and self.model.deployments:
                self.roll_back(with_data=True)
                self.engine_agrees_with_the_model()

    def ids(self, *, service: str = "", other_than: str = "") -> frozenset[str]:
        rows = (row for row in self.host.containers() if service in row["Names"][0] and row["State"] != other_than)
        return frozenset(row["Id"] for row in rows)

    def jobs(self) -> frozenset[str]:
        """Return the containers that have completed in any deployment to which a rollback succeeds."""
        return self.ids(service="migrate") | self.ids(service="backup")

    def not_running(self) -> frozenset[str]:
        rows = (row for row in self.host.containers() if row["Names"][0] not in BYSTANDERS)
        return frozenset(row["Id"] for row in rows if row["State"] != "running")

    def is_running_well(self) -> bool:
        model = self.model
        return any(
            (each.containers, each.volume) == (model.containers, model.volume) and each.verdict != "failed"
            for each in model.deployments[-1:]
        )

    def is_good(self) -> bool:
        return self.is_running_well() and self.model.deployments[-1].verdict == "good"

    def verdicts(self) -> dict[int, str]:
        return {each.number: each.verdict for each in self.model.deployments}

    def up(self, *, recreate: bool = False, start: bool = True) -> None:
        """Run `compose up`, and tell the model what Compose has made of it."""
        model = self.model
        current = model.deployments[-1].containers if model.deployments else frozenset()
        self.host.up(self.file, recreate=recreate, start=start)
        model.containers, model.volume, self.last_down = self.ids(), model.volume or Volume(), None
        model.sidecars |= self.ids(service="sidecar", other_than="created")
        self.note_labels()
        started = self.ids(other_than="created")
        if (start and model.containers - current) or model.containers < current - self.pruned:
            model.deploy(fails=self.file.fails)
        if self.file.fault == "failed migration":
            model.failing_migrations |= self.ids(service="migrate")
        if self.file.damages and self.ids(service="migrate", other_than="created") - self.started:
            model.volume.data = DAMAGED
        self.started |= started
        self.note_states()

    def note_labels(self) -> None:
        rows = self.host.containers()
        self.model.labelled |= {row["Id"] for row in rows if "ishmael.on-failed-update" in row["Labels"]}

    def note_states(self) -> None:
        """Tell the model which containers run. No command leaves one that it has stopped, so the others have ended."""
        model = self.model
        for row in self.host.containers():
            model.names[row["Id"]] = row["Names"][0]
            model.have_run.update([row["Id"]] if row["State"] != "created" else [])
            is_up = row["State"] in ("running", "restarting")
            (model.down.discard if is_up else model.down.add)(row["Id"])

    @initialize(is_observed=st.booleans(), first_update=FAULTS | st.none(), sidecar=SIDECARS)
    def install(self, is_observed: bool, first_update: str | None = None, sidecar: str = "") -> None:
        self.file = replace(self.file, has_bystanders=bool(sidecar))
        self.up()
        self.write()
        if is_observed:
            self.wait()
        if is_observed and sidecar == "broken":
            self.break_sidecar()
        if first_update is not None:
            self.update(first_update)

    @rule(fault=FAULTS)
    def update(self, fault: str) -> None:
        self.file = replace(self.file, version=next(self.numbers), fault=fault)
        self.up()

    @rule()
    def update_without_a_start(self) -> None:
        self.file = replace(self.file, version=next(self.numbers), fault="damage")
        self.up(start=False)

    @rule(how=st.sampled_from(("up", "--force-recreate", "down and up")), times=st.sampled_from((1, 1, 3)))
    def retry(self, how: str, times: int) -> None:
        for _ in range(times):
            if how == "down and up":
                self.down(volumes=False)
            self.up(recreate=how == "--force-recreate")
            self.host.expect(self.verdicts())

    @rule(worker=st.sampled_from(("worker", "renamed")), workers=st.integers(0, 2))
    def change_workers(self, worker: str, workers: int) -> None:
        self.file = replace(self.file, worker=worker, workers=workers)
        self.up()

    @precondition(lambda self: self.file.has_bystanders and self.is_good())
    @rule()
    def break_sidecar(self) -> None:
        self.model.is_sidecar_broken = True
        self.host.set_sidecar(is_broken=True)
        self.note_states()

    @precondition(lambda self: self.host.has_folder and self.model.deployments)
    @rule(with_data=st.booleans())
    def roll_back_to_an_exchanged_folder(self, with_data: bool) -> None:
        for is_exchanged in (True, False):
            self.model.is_folder_exchanged = is_exchanged
            self.host.set_folder(is_exchanged=is_exchanged)
            self.roll_back(with_data)

    @precondition(lambda self: self.model.volume)
    @rule()
    def write(self) -> None:
        self.model.volume.data = next(self.numbers)
        self.host.write(self.model.volume.data)

    @rule()
    def wait(self) -> None:
        self.observe()
        self.host.let_observation_pass(self.verdicts())

    def observe(self) -> None:
        if self.model.deployments and self.model.deployments[-1].containers - self.pruned <= self.model.containers:
            self.model.observe()

    @precondition(lambda self: self.model.containers)
    @rule(volumes=st.booleans())
    def down(self, volumes: bool) -> None:
        model, volumes = self.model, volumes and not self.host.has_folder
        self.host.down(volumes=volumes)
        self.last_down, model.containers = (model.containers, model.volume), frozenset()
        if volumes:
            self.removed_volume, model.volume = model.volume, None

    @precondition(lambda self: self.last_down)
    @rule()
    def undo(self) -> None:
        status, answer = self.host.request("POST", "/undo/restore?name=shop")
        assert (status, answer.get("Errors")) == (200, []), answer
        (self.model.containers, self.model.volume), self.last_down = self.last_down, None
        if any(self.model.containers - each.containers for each in self.model.deployments[-1:]):
            self.up()  # The start of the database has begun an update that was only created. This completes it.

    @precondition(
        lambda self: self.model.deployments and self.model.containers == self.model.deployments[-1].containers
    )
    @rule()
    def prune(self) -> None:
        for kind in ("containers", "networks", "volumes", "images"):
            assert self.host.request("POST", f"/{kind}/prune")[0] == 200
        self.pruned |= self.model.containers - self.ids()
        self.model.containers = self.ids()

    @rule(with_data=st.booleans())
    def roll_back(self, with_data: bool) -> None:
        self.check_rollback(self.model.target(with_data=with_data), "", with_data=with_data)

    @precondition(lambda self: len(self.model.deployments) > 1 and self.model.volume)
    @rule(index=st.integers(0, 9), with_data=st.booleans())
    def roll_back_to(self, index: int, with_data: bool) -> None:
        target = self.model.deployments[index % (len(self.model.deployments) - 1)]
        self.check_rollback(target, str(target.number), with_data=with_data)

    def check_rollback(self, target: Deployment | None, to: str, *, with_data: bool) -> None:
        can_run = not self.model.brings_back_a_broken_container(target)
        if not can_run and self.model.volume is None:
            return  # After `down -v`, a rollback that fails keeps the volume that it has restored. It is not modelled.
        left_stopped = self.model.not_started(target) if target else frozenset()
        succeeds = can_run and self.model.roll_back(target, with_data=with_data, removed_volume=self.removed_volume)
        before = self.not_running()
        status, answer = self.host.request("POST", f"/deployments/shop/rollback?to={to}&with-data={with_data:d}")
        assert not status or (status == 200) == succeeds, answer  # Without a status, the engine has crashed.
        assert self.not_running() == (self.jobs() | (left_stopped - self.model.sidecars) if succeeds else before)
        self.pruned -= self.model.containers
        self.last_down = None
        self.note_states()

    @invariant()
    def engine_agrees_with_the_model(self) -> None:
        assert self.host.read() == (self.model.volume and self.model.volume.data)
        assert self.ids() == self.model.containers
        self.note_states()
        self.host.expect(self.verdicts())
