"""Cycles and the order in a graph of dependencies. tests/simulation/restarts has the starts that follow it."""

from collections.abc import Iterable
from random import Random

import pytest
from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import COMPOSE
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.dependencies import Readiness
from engine.aggregates.values.ids import ContainerID
from engine.planning.container.start_order import DependencyGraph


def service(number: int, needs: Iterable[int]) -> ContainerState:
    name = str(number)
    labels = {"project": "site", "service": name, "config-hash": "1", "depends_on": ",".join(map(str, needs))}
    config = ContainerConfig(labels={COMPOSE + key: value for key, value in labels.items()})
    return ContainerState(container_id=ContainerID(name), name=name, status=Status.RUNNING, config=config)


def test_cycles_and_order_agree_with_reachability() -> None:
    for random in map(Random, range(200)):
        needs = [random.sample(range(9), random.randrange(3)) for _ in range(9)]
        reachable = [{number, *needed} for number, needed in enumerate(needs)]
        for _ in needs:
            reachable = [set().union(*(reachable[other] for other in known)) for known in reachable]
        states = [service(number, needed) for number, needed in enumerate(needs)]
        graph = DependencyGraph(states)
        order = [int(state.name) for state in graph.in_start_order(states)]
        for number, state in enumerate(states):
            for dependency in graph.dependencies(state):
                other = int(dependency.name)
                assert (dependency.readiness is Readiness.CIRCULAR) == (number in reachable[other])
                assert number in reachable[other] or order.index(other) < order.index(number)


def test_the_work_for_a_cycle_does_not_grow_with_its_length(monkeypatch: pytest.MonkeyPatch) -> None:
    states = [service(number, [(number + 1) % 1500]) for number in range(1500)]
    graph = DependencyGraph(states)
    visits: list[ContainerState] = []
    edges_of = graph._edges_of
    monkeypatch.setattr(graph, "_edges_of", lambda state: visits.append(state) or edges_of(state))
    graph.in_start_order(states)
    graph.update(replace(state, status=Status.RESTARTING) for state in states)
    assert {other.readiness for state in states for other in graph.dependencies(state)} == {Readiness.CIRCULAR}
    assert len(visits) <= 2 * len(states)


def test_an_update_sees_new_states_names_and_cycles() -> None:
    app, db, store = service(0, [1]), service(1, [2]), service(2, [0])
    graph = DependencyGraph([app, db])

    def after(*others: ContainerState) -> tuple[str, Readiness]:
        graph.update([app, *others])
        first = graph.dependencies(app)[0]
        return first.name, first.readiness

    assert after(db) == ("1", Readiness.READY)
    assert after(replace(db, status=Status.RESTARTING)) == ("1", Readiness.PENDING)
    assert after(replace(db, name="db")) == ("db", Readiness.READY)
    assert after(db, store) == ("1", Readiness.CIRCULAR)
    assert after() == ("1", Readiness.MISSING)


def test_a_removed_source_of_volumes_is_named_as_missing() -> None:
    app = replace(service(0, ()), host=HostConfig(volumes_from=("data:ro",)))
    assert [(dependency.name, dependency.readiness) for dependency in DependencyGraph([app]).dependencies(app)] == [
        ("data", Readiness.MISSING)
    ]
