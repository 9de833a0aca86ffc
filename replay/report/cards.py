"""Builds the cards of the HTML report. Each existing container has one, with its group, state and ports."""

from collections.abc import Iterable
from functools import partial
from typing import Literal

import msgspec

from engine.aggregates.container.events import ContainerOutOfMemory
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.ids import short
from engine.aggregates.values.network.endpoints import PublishedPort
from replay.explain.container.exit_sentences import Formatter
from replay.explain.container.host_events import host_events_around
from replay.explain.container.runs import ContainerHistory, end_request, history_of
from replay.explain.container.state_sentences import Verdict, verdict
from replay.log.groups import Group, GroupKind, group_of, member_name
from replay.log.names import network_name
from replay.log.reader import Log
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences

Tone = Literal["failed", "degraded", "running", "waiting", "stopped"]
"""Selects a colour and an icon. `degraded` is unhealthy or restarting; `waiting` is paused or between two states."""
_ENDED = (Status.CREATED, Status.EXITED)


class Card(msgspec.Struct, frozen=True, kw_only=True):
    """A container on the page.

    Attributes:
        member: The container's name within its project, stack, pod or allocation, or "".
        host: The name of its log, on a page of several logs.
        status: One or two words, such as `running` or `failed`.
        detail: What is said after the status, such as `exit code 1`.
        since_ms: When it was last started or ended, or else created, in unix milliseconds.
        ports: The container's published ports, such as `8080 → 80`.
        explanation: The answer of `replay why`; "" for a container that runs well.
        auto_remove: It was created with `--rm`, so a stop removes it.
    """

    id: str
    name: str
    image: str
    group: Group | None = None
    member: str = ""
    host: str = ""
    tone: Tone
    status: str
    detail: str = ""
    since_ms: float
    ports: tuple[str, ...] = ()
    explanation: str = ""
    auto_remove: bool = False


class CardBuilder:
    """Builds the cards of one log. A container's history is read again only when its state has changed."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._cache: dict[str, tuple[ContainerState, Card]] = {}

    @property
    def cards(self) -> list[Card]:
        return [card for _, card in self._cache.values()]

    def update(self, log: Log, states: Iterable[ContainerState], position: int) -> None:
        """Update the cards so that there is one for each container in `states`, as of the log position `position`."""
        previous, self._cache = self._cache, {}
        for state in states:
            cached = previous.get(state.container_id)
            if cached is None or cached[0] is not state:
                cached = (state, self._card(log, state, position))
            self._cache[state.container_id] = cached

    def _card(self, log: Log, state: ContainerState, position: int) -> Card:
        needs_explanation = state.status in (*_ENDED, Status.RESTARTING) or _is_unhealthy(state)
        result = None
        was_stopped = state.manually_stopped
        if needs_explanation:
            history = history_of(list(log.history(f"container:{state.container_id}", upto=position)))
            result = _verdict(log, history)
            was_stopped = was_stopped or any(map(end_request, history.runs[-1:]))
        has_failed = result is not None and (result.failure or result.with_host)
        tone, status = _status(state, has_failed=has_failed, was_stopped=was_stopped)
        labels = state.config.labels or {}
        group = group_of(labels)
        member = member_name(labels)
        if group and group.kind is GroupKind.ALLOCATION and not member:
            member = state.name.removesuffix(f"-{group.name}")  # Nomad's names are TASK-ALLOCATION
        return Card(
            id=state.container_id,
            name=state.name,
            image=state.config.image or short(state.image_id),
            group=group,
            member=member,
            host=self._host,
            tone=tone,
            status=status,
            detail=_detail(state, result),
            since_ms=max(state.created_at, state.started_at, state.finished_at) / 1e6,
            ports=tuple(dict.fromkeys(map(_port, sorted(state.ports)))),  # once for IPv4 and IPv6
            explanation=as_sentences(result.text) if result else "",
            auto_remove=state.host.auto_remove,
        )


def _verdict(log: Log, history: ContainerHistory) -> Verdict:
    formatter = Formatter(history.state.name, LocalTime(history.events[-1].time_ns, yesterday=False), 0)
    return verdict(history, partial(host_events_around, log), partial(network_name, log), formatter)


def _is_unhealthy(state: ContainerState) -> bool:
    return state.status is Status.RUNNING and state.health.status is HealthStatus.UNHEALTHY


def _status(state: ContainerState, *, has_failed: bool, was_stopped: bool) -> tuple[Tone, str]:
    match state.status:
        case Status.RUNNING:
            return ("degraded", "unhealthy") if _is_unhealthy(state) else ("running", "running")
        case Status.RESTARTING:
            return "degraded", "restarting"
        case Status.CREATED | Status.EXITED if has_failed:
            return "failed", "failed"
        case Status.CREATED:
            return "stopped", "created"
        case Status.EXITED:
            return "stopped", "stopped" if was_stopped or state.exit_code else "completed"
        case _:
            return "waiting", state.status.value


def _detail(state: ContainerState, result: Verdict | None) -> str:
    details = []
    if state.status is Status.RUNNING and state.health.status is HealthStatus.HEALTHY:
        details.append("healthy")
    elif state.status in (*_ENDED, Status.RESTARTING) and state.run:
        if state.failed_run == state.run:
            details.append("could not start")
        elif state.exit_code:
            # `oom_killed` is also set if the container has survived the kill of one process.
            ran_out_of_memory = result is not None and ContainerOutOfMemory in result.mentions
            details.append("out of memory" if ran_out_of_memory else f"exit code {state.exit_code}")
    if state.restart_count:
        details.append(f"{state.restart_count} restart{'s' if state.restart_count > 1 else ''}")
    return ", ".join(details)


def _port(port: PublishedPort) -> str:
    """Format a port. The address is left out if it is every address, and the protocol if it is TCP."""
    target = f"{port.container_port}{'' if port.protocol == 'tcp' else f'/{port.protocol}'}"
    if not port.host_port:
        return target
    if port.host_ip in ("", "0.0.0.0", "::"):  # noqa: S104 - nothing is bound here
        return f"{port.host_port} → {target}"
    address = f"[{port.host_ip}]" if ":" in port.host_ip else port.host_ip
    return f"{address}:{port.host_port} → {target}"
