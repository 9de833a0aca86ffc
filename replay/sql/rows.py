"""Converts events to the rows of the tables, in one pass.

No encryption key is read, so encrypted values stay masked. If retention has removed the first events of an object, the
object gets no row, but its remaining events are in the table `events`.
"""

import shlex
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime

import msgspec

from engine.aggregates.builder import build
from engine.aggregates.container import events as c
from engine.aggregates.decider import Recorded
from engine.aggregates.image import image
from engine.aggregates.swarm import task
from engine.aggregates.swarm_catalog import EVERY_DECIDER
from engine.aggregates.system.refusal import RequestRefused
from engine.aggregates.values.image.reference import familiar
from engine.lib.clock import SECOND_NS
from replay.explain.container.runs import end_request, history_of
from replay.log.reader import name_of
from replay.log.state import StateAt
from replay.output import event_sentences
from replay.output.brief import is_notable
from replay.output.people import is_person, person
from replay.output.swarm_event_sentences import image_of
from replay.output.to_plain import payload
from replay.sql.schema import BuildRow, ContainerRow, EventRow, ImageRow, RequestRow, RunRow, TaskRow

_FOLDED_KINDS = ("container", "exec", "node", "service", "task")


class RowCollector:
    """Converts events to rows of the SQL table `events`, and meanwhile collects the rows of the other tables."""

    def __init__(self) -> None:
        deciders = {decider.name: decider for decider in EVERY_DECIDER if decider.name in _FOLDED_KINDS}
        self._engine_state = StateAt(deciders, tolerant=True)
        self._event_count = 0
        self._requests: dict[tuple[str, str], RequestRow] = {}
        """The requests by correlation and actor. A client chooses its correlation, and must not get into another's."""
        self._latest_requests: dict[str, RequestRow] = {}
        """The latest requests by correlation, for the engine's own events."""
        self._builds: dict[str, BuildRow] = {}
        self._images: dict[str, ImageRow] = {}
        self._containers: dict[str, ContainerRow] = {}
        self._container_histories: dict[str, list[Recorded]] = {}
        self._task_images: dict[str, str] = {}

    def add(self, recorded: Recorded) -> int | None:
        """Take the next event, and return the id of the request that led to it."""
        is_folded = recorded.kind in _FOLDED_KINDS and self._fold(recorded)
        request_id = self._track_request(recorded)
        match recorded.kind:
            case "build":
                self._track_build(recorded, request_id)
            case "image":
                self._track_image(recorded, request_id)
            case "container" if is_folded:
                self._track_container(recorded)
            case "task" if is_folded:
                self._track_task(recorded)
        return request_id

    def add_with_row(self, log_name: str, recorded: Recorded) -> EventRow:
        """Take the next event, and return its row."""
        request_id = self.add(recorded)
        state = self._engine_state.states.get(recorded.stream)
        container_id = state.container_id if state and recorded.kind in ("container", "exec") else None
        self._event_count += 1
        return EventRow(
            id=self._event_count,
            log=log_name,
            position=recorded.position,
            time=sql_time(recorded.time_ns),
            stream=recorded.stream,
            name=name_of(recorded.event),
            summary=event_sentences.sentence(recorded),
            actor=recorded.cause.actor,
            correlation=recorded.cause.correlation,
            causation=recorded.cause.causation or None,
            request_id=request_id,
            container_id=container_id if container_id in self._containers else None,
            image_id=recorded.key if recorded.kind == "image" and recorded.key in self._images else None,
            build_id=recorded.key if recorded.kind == "build" and recorded.key in self._builds else None,
            task_id=recorded.key if recorded.kind == "task" and recorded.key in self._task_images else None,
            data=payload(recorded.event),
        )

    def tables(self) -> dict[str, Iterable[msgspec.Struct]]:
        """Return the rows of all tables but `events`. Call it after the last event."""
        return {
            "requests": self._requests.values(),
            "builds": self._builds.values(),
            "images": self._images.values(),
            "containers": self._containers.values(),
            "runs": self._runs(),
            "tasks": map(self._task_row, self._task_images),
        }

    def _fold(self, recorded: Recorded) -> bool:
        """Apply an event to the states. Return False if it is unknown, or needs events that are missing."""
        self._engine_state.skipped.clear()
        return not self._engine_state.advance([recorded]).skipped

    def _track_request(self, recorded: Recorded) -> int | None:
        """Return the id of the request that led to an event, if there is one."""
        cause = recorded.cause
        if is_person(cause.actor):
            key = (cause.correlation, cause.actor)
            if key not in self._requests:
                self._requests[key] = RequestRow(
                    id=len(self._requests) + 1,
                    time=sql_time(recorded.time_ns),
                    person=person(cause.actor),
                    actor=cause.actor,
                    correlation=cause.correlation,
                )
            self._latest_requests[cause.correlation] = self._requests[key]
        request = self._latest_requests.get(cause.correlation)
        if request is None:
            return None
        if request.action is None and is_notable(recorded):
            request.action = name_of(recorded.event)
        if isinstance(recorded.event, RequestRefused):
            request.refusal = event_sentences.sentence(recorded)
        return request.id

    def _requested_by(self, recorded: Recorded | None) -> int | None:
        """Return the id of the request that recorded an event itself; None for an event of the engine."""
        request = self._requests.get((recorded.cause.correlation, recorded.cause.actor)) if recorded else None
        return request.id if request else None

    def _track_build(self, recorded: Recorded, request_id: int | None) -> None:
        event = recorded.event
        time = sql_time(recorded.time_ns)
        if isinstance(event, build.BuildStarted):
            names = list(map(familiar, event.names))
            self._builds[recorded.key] = BuildRow(id=recorded.key, names=names, started_at=time, started_by=request_id)
        row = self._builds.get(recorded.key)
        if row is None:
            return
        match event:
            case build.BuildStepDone():
                row.steps += 1
                row.cached_steps += event.found or event.step.is_imported
            case build.BuildFinished():
                row.status = "finished"
                row.ended_at = time
            case build.BuildFailed(error=error) | build.BuildCancelled(why=error):
                row.status = "failed" if isinstance(event, build.BuildFailed) else "cancelled"
                row.error = error
                row.ended_at = time

    def _track_image(self, recorded: Recorded, request_id: int | None) -> None:
        event = recorded.event
        row = self._images.get(recorded.key)
        if isinstance(event, image.ImageAdded):
            self._images[recorded.key] = ImageRow(
                id=recorded.key,
                names=row.names if row else [],
                origin=event.origin,
                platform=str(event.platform),
                size_bytes=sum(layer.size for layer in event.layers),
                added_at=sql_time(recorded.time_ns),
                added_by=request_id,
            )
        if row is None:
            return
        match event:
            case image.ImageTagged() if familiar(event.reference) not in row.names:
                row.names.append(familiar(event.reference))
            case image.ImageBuilt() if event.build in self._builds:
                row.build_id = event.build
            case image.ImageRemoveRequested():
                row.removed_by = request_id
            case image.ImageRemoved():
                row.removed_at = sql_time(recorded.time_ns)

    def _track_container(self, recorded: Recorded) -> None:
        event = recorded.event
        if isinstance(event, c.ContainerCreated) and (restored := self._containers.get(recorded.key)):
            restored.name = event.name
            restored.removed_at = restored.removed_by = None
        elif isinstance(event, c.ContainerCreated):
            self._containers[recorded.key] = _container_row(recorded, event, self._requested_by(recorded))
            self._container_histories[recorded.key] = []
        row = self._containers.get(recorded.key)
        if row is None:
            return
        self._container_histories[recorded.key].append(recorded)
        row.status = self._engine_state.states[recorded.stream].status.value
        match event:
            case c.ContainerRenamed():
                row.name = event.name
            case c.ContainerRemoveRequested(auto=False):
                row.removed_by = self._requested_by(recorded)
            case c.ContainerRemoved():
                row.removed_at = sql_time(recorded.time_ns)

    def _runs(self) -> Iterator[RunRow]:
        runs = (run for history in self._container_histories.values() for run in history_of(history).runs)
        for run_id, run in enumerate(runs, 1):
            start_request = run.request.event
            assert isinstance(start_request, c.ContainerStartRequested), "a run begins with one"
            started = run.last(c.ContainerStarted)
            row = RunRow(
                id=run_id,
                container_id=run.request.key,
                number=start_request.run,
                started_at=sql_time(started.time_ns) if started else None,
                started_by=self._requested_by(run.request),
                ended_at=sql_time(run.ended_at) if run.end else None,
                ended_by=self._requested_by(end_request(run)),
            )
            match run.end and run.end.event:
                case c.ContainerExited() as exited:
                    row.exit_code = None if exited.lost else exited.exit_code
                    row.oom_killed = exited.oom_killed
                case c.ContainerStartFailed() as failed:
                    row.exit_code = failed.exit_code
                    row.error = failed.error
            yield row

    def _track_task(self, recorded: Recorded) -> None:
        if isinstance(recorded.event, task.TaskCreated):
            # A service drops old revisions, so the image is looked up while the task is new.
            service = self._engine_state.states[f"service:{recorded.event.service_id}"]
            self._task_images[recorded.key] = image_of(service.revisions[recorded.event.revision].spec)

    def _task_row(self, task_id: str) -> TaskRow:
        state: task.TaskState = self._engine_state.states[f"task:{task_id}"]
        container_id = task.container_of(state.id)
        return TaskRow(
            id=task_id,
            service=self._latest_name(f"service:{state.service_id}") or state.service_id,
            slot=state.slot,
            node=self._latest_name(f"node:{state.node_id}") or state.node_id or None,
            image=self._task_images[task_id],
            desired_state=state.desired.value,
            state=state.seen.phase.value,
            reason=state.origin.reason,
            exit_code=state.seen.exit_code if state.has_ended and state.seen.has_container else None,
            error=state.seen.error or None,
            container_id=container_id if container_id in self._containers else None,
            created_at=sql_time(state.created_at),
        )

    def _latest_name(self, stream: str) -> str:
        return next(reversed(self._engine_state.names.get(stream, {})), "")


def _container_row(recorded: Recorded, created: c.ContainerCreated, request_id: int | None) -> ContainerRow:
    config = created.config
    return ContainerRow(
        id=recorded.key,
        name=created.name,
        image=config.image,
        image_id=created.image_id,
        command=shlex.join((*(config.entrypoint or ()), *(config.cmd or ()))),
        user=config.user,
        privileged=created.host.privileged,
        network_mode=created.host.network_mode,
        mounts=[
            {"type": mount.type, "source": mount.name or mount.source, "destination": mount.destination, "rw": mount.rw}
            for mount in created.mounts
        ],
        labels=dict(config.labels or {}),
        created_at=sql_time(recorded.time_ns),
        created_by=request_id,
    )


def sql_time(time_ns: int) -> str:
    """Format a time so that it can be compared with SQLite's `datetime()`: `2026-11-23 19:13:50.001`."""
    seconds, fraction_ns = divmod(time_ns, SECOND_NS)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S}.{fraction_ns // 1_000_000:03d}"
