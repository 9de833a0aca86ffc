"""Rules for a log and the simulated machine, checked with independent folds.

`safety` checks the whole history: no name, address, port or id has two owners at any position, no exit is lost or
invented, no restart is too early. `settled` compares the machine with the log when everything is at rest. Both return
sentences about violations.
"""

import contextlib
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from engine.aggregates import snapshot
from engine.aggregates.catalog import ALL_DECIDERS, CONTAINER
from engine.aggregates.container import events as c
from engine.aggregates.container.exec import ExecExited, ExecStatus
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.decider import Recorded
from engine.aggregates.network.network import EndpointAllocated, EndpointReleased, NetworkStatus
from engine.aggregates.network.ports import PortsReleased, PortsReserved
from engine.aggregates.system.id_ranges import IdRangeLeased, IdRangeReleased
from engine.aggregates.volume import VolumeReferenced, VolumeReleased, VolumeRemoveRequested, VolumeStatus
from engine.eventlog.codec import EventCodec
from engine.eventlog.write.application import Application
from engine.lib.clock import SystemClock
from replay.log.reader import LogReader
from replay.log.state import StateAt, state_at
from replay.verify.hash_chain import verify
from tests.simulation.machine import Key, Machine
from tests.simulation.restarts.checkers import decisions, overdue
from tests.support.audit import kept_files, ledgers, results_of_steps, unsettled

CODEC = EventCodec(event for decider in ALL_DECIDERS for event in decider.events)
INTERRUPTED = 137


def history(log: Path) -> list[Recorded]:
    with LogReader(log, CODEC) as reader:
        return list(reader.events())


def world_of(log: Path) -> StateAt:
    with LogReader(log, CODEC) as reader:
        return state_at(reader, ALL_DECIDERS, reader.head)


# -- at any position ---------------------------------------------------------------------------------------------------


def safety(log: Path, machine: Machine, promised: Mapping[int, bytes]) -> list[str]:
    """Check the invariants that hold at every moment.

    `promised` has the position and the seal of the log's end at each reply to a client.
    """
    events = history(log)
    violations = [*_names(events), *_addresses(events), *_ports(events), *_exits(events, machine), *_restarts(events)]
    violations += [*_promises(log, promised), *_references(events), *_snapshots(events), *_id_ranges(events)]
    violations += _holds(events)
    violations += decisions(events)
    result = verify(log)
    if not result.whole:
        violations.append(f"the chain does not verify: {result}")
    return [*violations, *machine.violations]


def _promises(log: Path, promised: Mapping[int, bytes]) -> Iterator[str]:
    """Acknowledged events are in the log, with the same history before them."""
    with contextlib.closing(sqlite3.connect(f"file:{log}?mode=ro", uri=True)) as connection:
        seals = dict(connection.execute("SELECT last, seal FROM chain").fetchall())
    for position, seal in promised.items():
        if position and seals.get(position) != seal:
            yield f"position {position} was acknowledged, and is {'another' if position in seals else 'lost'}"


def _references(events: Iterable[Recorded]) -> Iterator[str]:
    """A volume's users are the existing containers that were created with it. A volume in use is not removed, unless
    that container is being removed and takes it along."""
    mounted: dict[str, frozenset[str]] = {}
    users: dict[str, set[str]] = {}
    for recorded in events:
        match recorded.event:
            case c.ContainerCreated() as event:
                mounted[recorded.key] = frozenset(mount.name for mount in event.mounts if mount.type == "volume")
            case c.ContainerRemoveRequested(volumes=True) | c.ContainerRemoved():
                mounted.pop(recorded.key, None)
            case VolumeReferenced() as event:
                users.setdefault(recorded.key, set()).add(event.container_id)
            case VolumeReleased() as event:
                users.get(recorded.key, set()).discard(event.container_id)
            case VolumeRemoveRequested():
                for user in (container for container, volumes in mounted.items() if recorded.key in volumes):
                    yield f"position {recorded.position}: volume {recorded.key} goes, and {user[:12]} is on it"
    for container, volumes in mounted.items():
        for name in volumes:
            if container not in users.get(name, ()):
                yield f"volume {name} knows nothing of {container[:12]}, which is on it"
    for name, containers in users.items():
        for container in containers:
            if name not in mounted.get(container, ()):
                yield f"volume {name} is kept by {container[:12]}, which is not on it"


def _snapshots(events: Iterable[Recorded]) -> Iterator[str]:
    """No container can write to a volume at the end of a snapshot's last step, nor run on it when it is swapped."""
    containers: dict[str, Any] = {}
    snapshots: dict[str, snapshot.SnapshotState] = {}
    writing: dict[str, list[str]] = {}
    for recorded in events:
        key, event = recorded.key, recorded.event
        if recorded.kind == "container":
            containers[key] = CONTAINER.evolve(containers.get(key) or CONTAINER.initial(key), event)
        if recorded.kind != "snapshot":
            continue
        before = snapshots.get(key) or snapshot.initial(key)
        snapshots[key] = snapshot.DECIDER.evolve(before, event)
        users = [
            state
            for state in containers.values()
            if state.alive and any(before.held is not None and mount.name == before.held.name for mount in state.mounts)
        ]
        if isinstance(event, snapshot.SnapshotSourceReleased):
            writing[key] = [
                state.name
                for state in users
                if state.status is Status.RUNNING and state.container_id not in before.paused
            ]
        elif isinstance(event, snapshot.SnapshotCreated) and writing.get(key):
            yield f"position {recorded.position}: {writing[key]} ran during the snapshot {key}"
        elif isinstance(event, snapshot.SnapshotSwapped) and users:
            yield f"position {recorded.position}: {users[0].name} ran while {key} was swapped"
        elif isinstance(event, snapshot.SnapshotRemoved):
            writing.pop(key, None)


def _names(events: Iterable[Recorded]) -> Iterator[str]:
    owners: dict[str, str] = {}
    names: dict[str, str] = {}
    for recorded in events:
        event = recorded.event
        if isinstance(event, c.ContainerCreated | c.ContainerRenamed):
            old = names.pop(recorded.key, None)
            if old is not None and owners.get(old) == recorded.key:
                del owners[old]
            if owners.get(event.name, recorded.key) != recorded.key:
                yield f"position {recorded.position}: the name {event.name} has two owners"
            owners[event.name], names[recorded.key] = recorded.key, event.name
        elif isinstance(event, c.ContainerRemoved):
            owners.pop(names.pop(recorded.key, ""), None)


def _addresses(events: Iterable[Recorded]) -> Iterator[str]:
    holders: dict[tuple[str, str], str] = {}
    for recorded in events:
        event = recorded.event
        if isinstance(event, EndpointAllocated) and event.endpoint.ipv4_address:
            place = (recorded.key, event.endpoint.ipv4_address)
            if place in holders:
                yield f"position {recorded.position}: {place} is given twice"
            holders[place] = event.endpoint.endpoint_id
        elif isinstance(event, EndpointReleased):
            holders = {place: endpoint for place, endpoint in holders.items() if endpoint != event.endpoint_id}


def _ports(events: Iterable[Recorded]) -> Iterator[str]:
    holders: dict[str, tuple[Any, ...]] = {}
    for recorded in events:
        event = recorded.event
        if isinstance(event, PortsReserved):
            for owner, ports in holders.items():
                bindings = {(p.host_port, p.protocol, p.host_ip) for p in ports}
                if owner != event.container_id and bindings & {
                    (p.host_port, p.protocol, p.host_ip) for p in event.ports
                }:
                    yield f"position {recorded.position}: a port of {owner[:12]} is given to {event.container_id[:12]}"
            holders[event.container_id] = event.ports
        elif isinstance(event, PortsReleased):
            holders.pop(event.container_id, None)


def _id_ranges(events: Iterable[Recorded]) -> Iterator[str]:
    """No two containers have the same ids, and one with `userns=auto` runs only while it holds a range."""
    holders: dict[str, int] = {}
    with_own_range: set[str] = set()
    running: set[str] = set()
    for recorded in events:
        where = f"position {recorded.position}"
        match recorded.event:
            case c.ContainerCreated(host=host) if "userns=auto" in (host.security_opt or ()):
                with_own_range.add(recorded.key)
            case c.ContainerStarted():
                running.add(recorded.key)
                if recorded.key in with_own_range - holders.keys():
                    yield f"{where}: {recorded.key[:12]} runs without a range of ids"
            case c.ContainerExited():
                running.discard(recorded.key)
            case IdRangeLeased(container_id=holder) | IdRangeReleased(container_id=holder) if holder in running:
                yield f"{where}: the ids of {holder[:12]} change while it runs"
            case IdRangeLeased(container_id=holder, first_id=first_id):
                if any(abs(first_id - other) < 65536 for other in holders.values()):
                    yield f"{where}: the ids from {first_id} are given twice"
                holders[holder] = first_id
            case IdRangeReleased(container_id=holder):
                del holders[holder]


def _holds(events: Iterable[Recorded]) -> Iterator[str]:
    """A container holds only ports that it has had in this run, for a limited time, and only if its label says so."""
    labels: dict[str, str] = {}
    ports: dict[str, set[Any]] = {}
    for recorded in events:
        match recorded.event:
            case c.ContainerCreated() as event:
                labels[recorded.key] = (event.config.labels or {}).get("ishmael.hold-ports", "")
            case c.ContainerStarted() as event:
                ports[recorded.key] = set(event.ports)
            case c.ContainerPortsMoved() as event:
                ports[recorded.key] |= set(event.ports)
            case c.ContainerPortsHeld() as event:
                is_allowed = labels[recorded.key] == "true" and ports[recorded.key] >= set(event.ports)
                if not is_allowed or event.until - event.at > 30 * 10**9:
                    yield f"position {recorded.position}: {recorded.key[:12]} must not have {event}"


def _exits(events: Iterable[Recorded], machine: Machine) -> Iterator[str]:
    """Every run has at most one exit, with the code of the process, and no exit that the supervisor saw is missing."""
    truth = {ended.key: ended for ended in machine.ended}
    known_runs: set[Key] = set()
    ends: dict[Key, Any] = {}
    of_exec: dict[str, Key] = {key[2]: key for key in machine.begun if key[2]}
    for recorded in events:
        event = recorded.event
        match event:
            case c.ContainerStarted():
                known_runs.add((recorded.key, event.run, ""))
            case c.ContainerRemoved():
                for _, run, _ in (key for key in known_runs - ends.keys() if key[0] == recorded.key):
                    yield f"{recorded.key[:12]} was removed while run {run} had no end"
            case c.ContainerExited():
                key = (recorded.key, event.run, "")
                if key in ends:
                    yield f"run {event.run} of {recorded.key[:12]} ended twice"
                ends[key] = event
                yield from _judged(key, event.exit_code, event.lost, truth, machine)
            case ExecExited(error=""):
                key = of_exec.get(recorded.key, ("", 0, recorded.key))
                ended = truth.get(key)
                if ended is not None and ended.known and event.exit_code != ended.code:
                    yield f"exec {recorded.key[:12]} ended with {ended.code}, the log says {event.exit_code}"
    for key in known_runs - ends.keys():
        if key in truth and key in machine.begun and key not in machine.journal and truth[key].known:
            yield f"the exit of run {key[1]} of {key[0][:12]} is lost"


def _judged(key: Key, code: int, lost: bool, truth: Mapping[Key, Any], machine: Machine) -> Iterator[str]:
    ended = truth.get(key)
    if lost:
        if ended is not None and ended.known:
            yield f"run {key[1]} of {key[0][:12]} ended with {ended.code}, and was reported lost"
    elif ended is None:
        yield f"run {key[1]} of {key[0][:12]} ended with {code} by the log, and lives"
    elif ended.code != code:
        yield f"run {key[1]} of {key[0][:12]} ended with {ended.code}, the log says {code}"


def _restarts(events: Iterable[Recorded]) -> Iterator[str]:
    """A policy never restarts a container before its deadline."""
    due: dict[str, int] = {}
    for recorded in events:
        event = recorded.event
        if isinstance(event, c.ContainerRestartScheduled):
            due[recorded.key] = event.due_at
        elif isinstance(event, c.ContainerStopped):
            due.pop(recorded.key, None)  # stopped by a user; a following start belongs to a start of the engine
        elif isinstance(event, c.ContainerStartRequested):
            deadline = due.pop(recorded.key, 0)
            if recorded.cause.actor == "reactor:restart" and event.at < deadline:
                yield f"position {recorded.position}: {recorded.key[:12]} starts {(deadline - event.at) / 1e9} s early"


# -- at rest -----------------------------------------------------------------------------------------------------------


def settled(log: Path, machine: Machine, now_ns: int) -> list[str]:
    world = world_of(log)
    events = history(log)
    return [
        *unsettled(world),
        *ledgers(world),
        *_processes(world, machine),
        *overdue(events, now_ns),
        *_network(world, machine),
        *_name_servers(world, machine),
        *_disk(world, machine),
        *_same("part of a build", machine.parts, results_of_steps(events)),
    ]


def _alive(world: StateAt) -> dict[str, Any]:
    return {state.container_id: state for state in world.living("container") if state.alive}


def _processes(world: StateAt, machine: Machine) -> Iterator[str]:
    alive = _alive(world)
    firsts = {p.key[0]: p for p in machine.processes.values() if not p.key[2]}
    for container_id, state in alive.items():
        process = firsts.pop(container_id, None)
        if process is None:
            yield f"{state.name} runs by the log, and no process does"
        elif (process.pid, process.key[1]) != (state.pid, state.run):
            yield f"{state.name} is {state.pid}, run {state.run}, by the log: it is {process.pid}, {process.key}"
        elif process.frozen != (state.status is Status.PAUSED):
            yield f"{state.name} is {state.status.value} by the log, and {'' if process.frozen else 'not '}frozen"
        elif not process.held:
            yield f"nobody holds {state.name}"
    yield from (f"process {p.pid} ({p.key}) runs, and nobody knows it" for p in firsts.values())
    for name in machine.cgroups ^ alive.keys():
        yield f"cgroup {name[:12]} is {'left over' if name in machine.cgroups else 'missing'}"
    for state in world.living("exec"):
        if state.status is ExecStatus.RUNNING and state.pid not in machine.processes:
            yield f"exec {state.exec_id[:12]} runs by the log only"
    yield from (f"the exit {key} is still in the journal" for key in machine.journal)


def _network(world: StateAt, machine: Machine) -> Iterator[str]:
    bridges = {
        s.network_id: s
        for s in world.living("network")
        if s.settings.driver == "bridge" and s.status is NetworkStatus.READY
    }
    yield from _same("bridge", machine.bridges.keys(), {network_id[:12] for network_id in bridges})
    expected = {
        endpoint.endpoint_id: endpoint
        for state in _alive(world).values()
        for endpoint in state.endpoints
        if endpoint.network_id in bridges
    }
    veths = machine.veths()
    yield from _same("interface", veths.keys(), expected.keys())
    for endpoint_id in veths.keys() & expected.keys():
        address = veths[endpoint_id].endpoints[endpoint_id][1]
        if address != expected[endpoint_id].ipv4_address:
            yield f"interface {endpoint_id[:7]} has {address}, the log says {expected[endpoint_id].ipv4_address}"
    ports = {port: state for state in _alive(world).values() for port in state.ports}
    yield from (f"port {port.host_port} is published for nobody" for port in machine.published.keys() - ports.keys())
    for port, state in ports.items():
        if state.port_endpoint and machine.published.get(port, state.port_endpoint) != state.port_endpoint:
            yield f"port {port.host_port} leads to {machine.published[port][:7]}, and not to {state.port_endpoint[:7]}"
    if any(not namespace.members for namespace in machine.living_namespaces()):
        yield "a network namespace is held by nobody's process"


def _name_servers(world: StateAt, machine: Machine) -> Iterator[str]:
    """A container on the default bridge alone has the host's name server, unless it has chosen its own."""
    for state in _alive(world).values():
        text = machine.folders.get(state.container_id, {}).get("resolv.conf", "")
        follows = [network.name for network in state.networks] == ["bridge"] and not state.host.dns
        if follows and "(legacy)" in text and machine.files["/etc/resolv.conf"] not in text:
            yield f"{state.name} has an old name server: {text!r}"


def _same(what: str, actual: Iterable[str], expected: Iterable[str]) -> Iterator[str]:
    actual, expected = set(actual), set(expected)
    yield from (f"{what} {name[:12]} is nobody's" for name in sorted(actual - expected))
    yield from (f"{what} {name[:12]} is missing" for name in sorted(expected - actual))


def _disk(world: StateAt, machine: Machine) -> Iterator[str]:
    kept_containers, kept_volumes = kept_files(world)
    existing = {state.container_id for state in world.living("container")} | kept_containers
    yield from (f"kept volume {name[:12]} is nobody's" for name in sorted(machine.kept_volumes - kept_volumes))
    yield from (f"read-write layer {name[:12]} is nobody's" for name in sorted(machine.rootfs - existing))
    yield from (f"folder {name[:12]} is nobody's" for name in sorted(machine.folders.keys() - existing))
    yield from (f"{name[:12]} runs without a layer" for name in sorted(_alive(world).keys() - machine.rootfs))
    yield from (f"build {state.build_id[:12]} is running" for state in world.living("build"))
    yield from _same("snapshot", machine.snapshots, {state.spec.snapshot_id for state in world.living("snapshot")})
    volumes = {state.name for state in world.living("volume")}
    ready = {s.name for s in world.living("volume") if s.status is VolumeStatus.READY and not s.references}
    yield from (f"volume {name} is nobody's" for name in sorted(machine.volumes.keys() - volumes))
    yield from (f"volume {name} is missing" for name in sorted(ready - machine.volumes.keys()))


# -- derived state -----------------------------------------------------------------------------------------------------


async def derived(lived: Path, fresh: Path, projections: Callable[[], Any]) -> list[str]:
    """Check that projections restored from an engine's files equal those rebuilt from the log alone.

    `lived` is a folder with the log and the projections, `fresh` one with only the log.
    """
    folded = {}
    for folder in (lived, fresh):
        views = projections()
        async with Application(folder, deciders=ALL_DECIDERS, clock=SystemClock(), projections=views.all()).running():
            folded[folder] = dumps(views)
    differ = [name for name, dumped in folded[fresh].items() if dumped != folded[lived][name]]
    return [f"the view {name} is not the fold of the log" for name in differ]


def dumps(views: Any) -> dict[str, bytes]:
    """Return comparable forms of all projections, without the feed's data about its own file."""
    dumps = {}
    for view in views.all():
        dumped = view.dump()
        if view.name == "events_feed":
            dumped = (dumped.subjects, dumped.cursor)
        dumps[view.name] = msgspec.msgpack.encode(dumped, order="sorted", enc_hook=list)
    return dumps
