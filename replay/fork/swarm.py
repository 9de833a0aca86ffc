"""`replay fork --what-if` for a swarm (WIN-25): which tasks would move where, and which would not fit.

The leader's own planners run twice on the swarm's state at a moment, with the change and without it. The model's nodes
start every task at once, and none fails. Requests that came later are not repeated.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from engine.aggregates.swarm.catalog import CLUSTER_DECIDERS
from engine.aggregates.swarm.node import NodeStatus
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.swarm.cluster import HOUR_NS
from engine.errors import Rejected
from engine.planning.swarm.model import ClusterModel
from replay.fork.options import WhatIfError
from replay.fork.swarm_commands import commands_of
from replay.invocation import Question
from replay.log.world import World, living_at
from replay.output import render
from replay.output.tables import Table
from replay.output.to_plain import plain
from replay.swarm.event_sentences import image_of

HORIZON_NS = 12 * HOUR_NS


class Move(msgspec.Struct, frozen=True, kw_only=True):
    """One slot that differs. would: `move`, `be replaced`, `start`, `stop` or `not fit`. before, after: ids of nodes,
    "" for none. detail: why it would not fit, or its new image."""

    task: str
    would: str
    before: str
    after: str
    detail: str


class _Slot(NamedTuple):
    task: TaskState
    image: str


def what_if(question: Question) -> int:
    """question: for the swarm's log. Raises WhatIfError."""
    arguments = question.arguments
    if arguments.without or arguments.until:
        raise WhatIfError("--without and --until are for the containers of one host, and not for a swarm")
    then = question.moment(arguments.moment or "now")
    world = living_at(question.reader, CLUSTER_DECIDERS, then.position)
    told, changed = _model(world, then.time_ns), _model(world, then.time_ns)
    refused = []
    for words in arguments.what_if:
        try:
            changed.execute(*commands_of(words, changed))
        except Rejected as no:
            refused.append({"wish": words, "message": no.message})
    managers = [node.status is NodeStatus.READY for node in changed.views.nodes if node.peer]
    notes = []
    if 2 * sum(managers) <= len(managers):
        notes.append("Too few managers would be up to elect a leader. No task would change before more are back.")
    moves = list(_moves(_settled(told), _settled(changed)))
    if arguments.json:
        question.print_json({"at": then.position, "tasks": plain(moves), "refused": refused, "notes": notes})
        return 0
    for line in (*(f"{one['wish']} would be refused: {one['message']}" for one in refused), *notes):
        question.out.print(f"[red]{render.escape(line)}[/]")
    rows = tuple((one.task, one.would, _name(world, one.before), _name(world, one.after), one.detail) for one in moves)
    if rows:
        render.table(question.out, Table(columns=("TASK", "WOULD", "FROM", "TO", "DETAIL"), rows=rows))
    else:
        question.out.print("No task would change.")
    return 0


def _name(world: World, node_id: str) -> str:
    return node_id and world.label(f"node:{node_id}").removeprefix("node ")


def _model(world: World, now_ns: int) -> ClusterModel:
    model = ClusterModel(now_ns)
    for stream, state in world.states.items():
        if not world.ended(stream):
            model.put(stream, state)
    return model


def _settled(model: ClusterModel) -> dict[str, _Slot]:
    """Return the newest task of each slot that is filled when the planners are done, by its name."""
    model.settle(model.now + HORIZON_NS)
    return {
        f"{service.name}.{task.slot}": _Slot(task, image_of(service.revisions[task.revision].spec))
        for service in sorted(model.views.services, key=lambda service: service.name)
        for task in sorted(model.views.tasks.of(service.id), key=lambda task: (task.slot_number, task.serial))
        if task.is_wanted or (service.spec.mode.is_job and task.has_ended)
    }


def _moves(told: dict[str, _Slot], changed: dict[str, _Slot]) -> Iterator[Move]:
    for name in told | changed:
        old, new = told.get(name), changed.get(name)
        before, after = (one.task.node_id if one else "" for one in (old, new))
        if new is None:
            would, detail = "stop", ""
        elif old and (before, old.task.revision, old.task.origin.replaces) == (
            after,
            new.task.revision,
            new.task.origin.replaces,
        ):
            continue
        elif not after:
            would, detail = "not fit", new.task.seen.error
        else:
            would = "start" if not before else "be replaced" if before == after else "move"
            detail = f"with {new.image}" if old and old.image != new.image else ""
        yield Move(task=name, would=would, before=before, after=after, detail=detail)
