"""`docker node ...` and `docker service ...` as commands of a swarm's log, for `replay fork --what-if`.

Only options that affect where and when tasks run are known; any other is refused.
"""

from __future__ import annotations

import shlex
from argparse import Namespace
from collections.abc import Iterator
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.swarm import node, service
from engine.aggregates.values.swarm.cluster import Availability
from engine.aggregates.values.swarm.service import Amounts, Replicated, ServiceMode, ServiceSpec, UpdatePolicy
from engine.planning.swarm.model import ClusterModel
from engine.planning.swarm.specs import checked_spec
from replay.fork.options import Parser, WhatIfError, mapping, size, verb

OBJECTS = ("node", "service")
V = TypeVar("V", bound=msgspec.Struct)


def commands_of(words: str, model: ClusterModel) -> list[Command]:
    """Raises WhatIfError, and Rejected as the engine would."""
    try:
        asked = _parser().parse_args(shlex.split(words))
        return list(asked.made(asked, model))
    except (ValueError, OverflowError) as error:
        raise WhatIfError(f"{words.partition(' ')[0]}: {error}") from error


def _parser() -> Parser:
    root = Parser()
    objects = root.add_subparsers(required=True)
    nodes, services = (objects.add_parser(name).add_subparsers(required=True) for name in OBJECTS)
    update = verb(nodes, "update", _update_node, "name")
    update.add_argument("--availability", type=Availability)
    for option in ("--label-add", "--label-rm"):
        update.add_argument(option, action="append", default=[])
    verb(nodes, "rm", _remove_nodes, "names").add_argument("-f", "--force", action="store_true")
    verb(nodes, "fail", _fail_nodes, "names")
    verb(services, "scale", _scale, "names")
    verb(services, "rollback", _roll_back, "name")
    verb(services, "rm", _remove_services, "names")
    update = verb(services, "update", _update_service, "name")
    update.add_argument("--image")
    update.add_argument("--force", action="store_true")
    update.add_argument("--reserve-cpu", type=lambda text: round(float(text) * 1e9))
    update.add_argument("--reserve-memory", type=size)
    update.add_argument("--update-order")
    for option in ("--replicas", "--replicas-max-per-node", "--update-parallelism"):
        update.add_argument(option, type=_count)
    for option in ("--constraint-add", "--constraint-rm"):
        update.add_argument(option, action="append", default=[])
    return root


def _count(text: str) -> int:
    if not text.isdecimal():
        raise WhatIfError(f"{text!r} is no number of tasks")
    return int(text)


def _with(value: V, **fields: object) -> V:
    """Replace the fields whose options were given."""
    return replace(value, **{name: given for name, given in fields.items() if given is not None})


def _update_node(asked: Namespace, model: ClusterModel) -> Iterator[Command]:
    state = model.views.nodes.find(asked.name)
    labels = {**state.spec.labels, **mapping(asked.label_add)}
    labels = {key: value for key, value in labels.items() if key not in asked.label_rm}
    spec = _with(state.spec, availability=asked.availability, labels=labels)
    yield node.UpdateNode(node_id=state.id, at=model.now, version=state.version, spec=spec)


def _remove_nodes(asked: Namespace, model: ClusterModel) -> Iterator[Command]:
    for name in asked.names:
        yield node.RemoveNode(node_id=model.views.nodes.find(name).id, at=model.now, force=asked.force)


def _fail_nodes(asked: Namespace, model: ClusterModel) -> Iterator[Command]:
    """Not a command of the CLI: the nodes fall silent."""
    for name in asked.names:
        yield node.ReportNodeDown(node_id=model.views.nodes.find(name).id, at=model.now, message=node.SILENT)


def _service(model: ClusterModel, name: str) -> service.ServiceState:
    return model.views.services.find(name, lambda state: state.is_present)


def _updated(model: ClusterModel, state: service.ServiceState, spec: ServiceSpec, replicas: int | None) -> Command:
    if replicas is not None:
        if spec.mode.replicated is None:
            raise WhatIfError("replicas can only be used with replicated mode")
        spec = replace(spec, mode=ServiceMode(replicated=Replicated(replicas=replicas)))
    revision = replace(state.revisions[state.version], spec=checked_spec(spec))
    return service.UpdateService(service_id=state.id, at=model.now, version=state.version, revision=revision)


def _scale(asked: Namespace, model: ClusterModel) -> Iterator[Command]:
    for name, replicas in mapping(asked.names).items():
        state = _service(model, name)
        yield _updated(model, state, state.spec, _count(replicas))


def _update_service(asked: Namespace, model: ClusterModel) -> Iterator[Command]:
    state = _service(model, asked.name)
    spec = state.spec.with_container(_with(state.spec.container, image=asked.image))
    template = replace(spec.task_template, force_update=spec.task_template.force_update + asked.force)
    constraints = (
        one for one in (*spec.placement.constraints, *asked.constraint_add) if one not in asked.constraint_rm
    )
    placement = _with(spec.placement, constraints=tuple(constraints), max_replicas=asked.replicas_max_per_node)
    if placement != spec.placement:
        template = replace(template, placement=placement)
    if (asked.reserve_cpu, asked.reserve_memory) != (None, None):
        reserved = spec.resources.reservations or Amounts()
        reserved = _with(reserved, nano_cpus=asked.reserve_cpu, memory_bytes=asked.reserve_memory)
        template = replace(template, resources=replace(spec.resources, reservations=reserved))
    policy = spec.update_config
    if (asked.update_parallelism, asked.update_order) != (None, None):
        policy = _with(
            policy or UpdatePolicy(parallelism=1), parallelism=asked.update_parallelism, order=asked.update_order
        )
    yield _updated(model, state, replace(spec, task_template=template, update_config=policy), asked.replicas)


def _roll_back(asked: Namespace, model: ClusterModel) -> Iterator[Command]:
    state = _service(model, asked.name)
    yield service.RollBackService(service_id=state.id, at=model.now, version=state.version)


def _remove_services(asked: Namespace, model: ClusterModel) -> Iterator[Command]:
    for name in asked.names:
        yield service.RemoveService(service_id=_service(model, name).id, at=model.now)
