"""Compares kernel and disk with an engine's log, using only the log and /proc, to find leaks.

Owns: a fold of `events.db` (independent of the engine's projections), and one function for each kind of leak. Does not
know: how the engine cleans up.

`unsettled` and `leaks` return sentences, none if everything is right. Both check only once. Callers repeat them,
because trash, cgroups and namespaces disappear shortly after the event.
"""

import contextlib
import hashlib
import json
import os
import re
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from engine.aggregates.builder.build import BuildStepDone, BuildStepStarted, Step
from engine.aggregates.builder.cache import ResultsDiscarded
from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.container.exec import ExecStatus
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Recorded
from engine.aggregates.image.image import ImageStatus
from engine.aggregates.image.transfer import TransferStatus
from engine.aggregates.kept import KeptStatus
from engine.aggregates.network.network import NetworkStatus
from engine.aggregates.snapshot import SnapshotStatus
from engine.aggregates.volume import VolumeStatus
from engine.eventlog.codec import EventCodec
from replay.log.reader import LogReader
from replay.log.state import StateAt, state_at
from tests.deadlines import PATIENCE
from tests.support.engine import Engine
from tests.support.layouts import entries
from tests.support.processes import content, everybody

POOL_MAX = 6
"""The number of prepared network namespaces of an engine (four), and of those being created."""
SETTLED = frozenset({Status.CREATED, Status.RUNNING, Status.PAUSED, Status.RESTARTING, Status.EXITED})


def world_of(engine: Engine) -> StateAt:
    """Return the current state according to the log."""
    codec = EventCodec(event for decider in ALL_DECIDERS for event in decider.events)
    with LogReader(engine.data_root / "events.db", codec) as reader:
        return state_at(reader, ALL_DECIDERS, reader.head)


def events_of(engine: Engine) -> list[Recorded]:
    """Return the whole log."""
    codec = EventCodec(event for decider in ALL_DECIDERS for event in decider.events)
    with LogReader(engine.data_root / "events.db", codec) as reader:
        return list(reader.events())


def containers_of(world: StateAt) -> list[ContainerState]:
    return world.living("container")


def unsettled(world: StateAt) -> list[str]:
    """Return intents without an outcome."""
    violations = []
    for state in containers_of(world):
        what = f"container {state.name} ({state.container_id[:12]})"
        if state.status not in SETTLED:
            violations.append(f"{what} is {state.status.value}")
        if state.alive and (state.kill_signal == 9 or state.connecting or state.disconnecting):
            violations.append(f"{what}: kill {state.kill_signal} {state.connecting} {state.disconnecting}")
        if state.alive and state.stop is not None:
            violations.append(f"{what} is being stopped")
    for state in world.living("exec"):
        if state.status is ExecStatus.STARTING:
            violations.append(f"exec {state.exec_id[:12]} is starting")
        container = world.states.get(f"container:{state.container_id}")
        if container is None or container.status is Status.REMOVED:
            violations.append(f"exec {state.exec_id[:12]} ({state.status.value}) is of a container that is gone")
        elif state.status is ExecStatus.RUNNING and not container.alive:
            violations.append(f"exec {state.exec_id[:12]} runs in a container that does not")
    for state in world.living("network"):
        if state.status not in (NetworkStatus.READY, NetworkStatus.FAILED):
            violations.append(f"network {state.settings.name} is {state.status.value}")
    violations += [f"volume {s.name} is removing" for s in world.living("volume") if s.status is VolumeStatus.REMOVING]
    violations += [
        f"volume {s.name} is restoring" for s in world.living("volume") if s.status is VolumeStatus.RESTORING
    ]
    violations += [f"{s.removed} is {s.status.value}" for s in world.living("kept") if s.status is not KeptStatus.KEPT]
    violations += [f"image {s.image_id} is removing" for s in world.living("image") if s.status is ImageStatus.REMOVING]
    violations += [
        f"snapshot {s.reference} is {s.status.value}"
        for s in world.living("snapshot")
        if s.status is not SnapshotStatus.READY
    ]
    violations += [f"the project {s.project} is {s.status.value}" for s in world.living("upgrade") if s.is_locked]
    violations += [f"build {s.build_id[:12]} is running" for s in world.living("build")]
    violations += [
        f"transfer of {s.reference} is open" for s in world.living("transfer") if s.status is TransferStatus.OPEN
    ]
    return violations


def overdue(world: StateAt, now_ns: int) -> list[str]:
    """Return containers that their policy, or a requested restart, should have started by now."""
    return [
        f"container {state.name} was to start {(now_ns - state.restart_due_at) / 1e9:.3f} s ago"
        for state in containers_of(world)
        if state.status is Status.RESTARTING and state.restart_due_at <= now_ns
    ]


def leaks(engine: Engine, world: StateAt | None = None) -> list[str]:
    """Return everything that is not in the log, and everything in the log that does not exist."""
    world = world if world is not None else world_of(engine)
    known_ids = {stream.partition(":")[2] for stream in world.states if stream.startswith("container:")}
    if any(stream.startswith("build:") for stream in world.states):
        known_ids |= {
            recorded.event.part for recorded in events_of(engine) if isinstance(recorded.event, BuildStepStarted)
        }
    violations = [
        *_processes(engine, world, known_ids),
        *_cgroups(world, known_ids),
        *_mounts(engine, world),
        *ledgers(world),
        *_links(engine, world),
        *_firewall(engine, world),
        *_disk(engine, world),
        *_exec_root(engine, world),
        *_descriptors(engine, world),
    ]
    return sorted(violations)


def _alive(world: StateAt) -> dict[str, ContainerState]:
    return {state.container_id: state for state in containers_of(world) if state.alive or state.starting}


# -- processes ---------------------------------------------------------------------------------------------------------


def members() -> dict[str, set[int]]:
    """Return pids by container id, from the cgroups of all processes of the machine."""
    pids: dict[str, set[int]] = {}
    for pid, groups in everybody("cgroup"):
        match = re.search(rb"/docker[/-]([0-9a-f]{64})", groups)
        if match:
            with contextlib.suppress(OSError):
                if content(pid, "stat").rpartition(b")")[2].split()[0] not in b"ZX":
                    pids.setdefault(match[1].decode(), set()).add(pid)
    return pids


def _processes(engine: Engine, world: StateAt, known: set[str]) -> Iterator[str]:
    """Compare the processes with the log. `known` has the ids of all its containers and build steps."""
    present = members()
    alive = _alive(world)
    for container_id in known & present.keys() - alive.keys():
        yield f"processes {sorted(present[container_id])} run in container {container_id[:12]}, which does not"
    execs = {state.pid for state in world.living("exec") if state.status is ExecStatus.RUNNING}
    for container_id, state in alive.items():
        if not state.starting and state.pid not in present.get(container_id, ()):
            yield f"container {state.name} runs as {state.pid} by the log: its cgroup has {present.get(container_id)}"
    firsts = {state.pid for state in alive.values()}
    supervisors = set(engine.supervisors())
    for pid in supervisors:
        for child in _children(pid):
            if child not in firsts | execs | supervisors and child not in set().union(*present.values(), ()):
                yield f"process {child} ({_title(child)}) is a child of the supervisor and nobody's"


def _children(pid: int) -> list[int]:
    with contextlib.suppress(OSError):
        return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    return []


def _title(pid: int) -> str:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")[:80]
    return "gone"


# -- kernel ------------------------------------------------------------------------------------------------------------


def _hierarchies() -> list[Path]:
    root = Path("/sys/fs/cgroup")
    hierarchies = (
        [root] if (root / "cgroup.controllers").exists() else [path for path in root.iterdir() if path.is_dir()]
    )
    return [path / "docker" for path in hierarchies if (path / "docker").is_dir()]


def _cgroups(world: StateAt, known_ids: set[str]) -> Iterator[str]:
    alive = _alive(world)
    for hierarchy in _hierarchies():
        for name in known_ids.intersection(os.listdir(hierarchy)) - alive.keys():
            yield f"cgroup {hierarchy}/{name} is of a container that does not run"


def _mounts(engine: Engine, world: StateAt) -> Iterator[str]:
    """Volumes may be mounted while a running container uses them, and the files of tasks while there are any;
    nothing else may be mounted."""
    used = {point.name for state in _alive(world).values() for point in state.mounts if point.type == "volume"}
    allowed = {f"{engine.data_root}/volumes/{name}/_data" for name in used}
    if engine.layout is not None:
        allowed |= engine.layout.mounts
    if _names(engine.exec_root / "tasks"):
        allowed.add(f"{engine.exec_root}/tasks")
    pids = {os.getpid(), *engine.supervisors()}
    if engine.process is not None:
        pids.add(engine.process.pid)
    for pid in pids:
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{pid}/mountinfo").read_text().splitlines():
                place = line.split()[4]
                if place.startswith(str(engine.root)) and place not in allowed:
                    yield f"{place} is mounted in the mount namespace of process {pid}"


def _links(engine: Engine, world: StateAt) -> Iterator[str]:
    listed = json.loads(engine.in_namespace("ip", "-j", "-d", "link").stdout)
    networks = [s for s in world.living("network") if s.settings.driver == "bridge" and s.status is NetworkStatus.READY]
    bridges = {_bridge(state) for state in networks}
    veths = {f"veth{endpoint.endpoint_id[:7]}" for state in _alive(world).values() for endpoint in state.endpoints}
    names = {link["ifname"] for link in listed}
    yield from (f"link {name} is nobody's" for name in sorted(names - bridges - veths - {"lo"}))
    yield from (f"link {name} is missing" for name in sorted((bridges | veths) - names))


def _bridge(state: Any) -> str:
    return state.settings.options.get("com.docker.network.bridge.name") or f"br-{state.network_id[:12]}"


def _firewall(engine: Engine, world: StateAt) -> Iterator[str]:
    listed = json.loads(engine.in_namespace("nft", "-j", "list", "table", "ip", "ishmael").stdout)["nftables"]
    kinds = ("set", "map")
    sets = {entry[kind]["name"]: entry[kind].get("elem", []) for entry in listed for kind in kinds if kind in entry}
    ports = {
        (p.protocol, p.host_port, p.host_ip)
        for state in _alive(world).values() for p in state.ports if ":" not in p.host_ip
    }  # fmt: skip
    published = {(e[0]["concat"][0], e[0]["concat"][1], "0.0.0.0") for e in sets.get("published_any", ())}
    published |= {(e[0]["concat"][1], e[0]["concat"][2], e[0]["concat"][0]) for e in sets.get("published_at", ())}
    yield from (f"published port {port} is nobody's" for port in sorted(published - ports))
    yield from (f"published port {port} is missing" for port in sorted(ports - published))
    networks = [s for s in world.living("network") if s.settings.driver == "bridge" and s.status is NetworkStatus.READY]
    expected = {_bridge(state) for state in networks}
    have = set(sets.get("bridges", ()))
    yield from (f"bridge {name} of the firewall is nobody's" for name in sorted(have - expected))
    yield from (f"bridge {name} is not in the firewall" for name in sorted(expected - have))


# -- the log against itself --------------------------------------------------------------------------------------------


def ledgers(world: StateAt) -> Iterator[str]:
    alive = _alive(world)
    existing = {state.container_id for state in containers_of(world)}
    for network in world.living("network"):
        for container_id in network.endpoints.keys() - alive.keys():
            yield f"an address on {network.settings.name} is held by {container_id[:12]}, which does not run"
    ports = world.states.get("ports:host")
    if ports is not None:
        yield from (
            f"ports are held by {holder[:12]}, which does not run" for holder in ports.held.keys() - alive.keys()
        )
    if (id_ranges := world.states.get("id_ranges:host")) is not None:
        yield from (f"ids are held by {holder[:12]}, which is gone" for holder in id_ranges.held.keys() - existing)
    for volume in world.living("volume"):
        for container_id in volume.references - existing:
            yield f"volume {volume.name} is referenced by {container_id[:12]}, which is gone"
    owners = existing | {s.network_id for s in world.living("network") if s.status is not NetworkStatus.FAILED}
    owners |= {state.image_id for state in world.living("image")}
    for stream, state in world.states.items():
        if stream.startswith("name:") and state.owner and state.owner not in owners:
            yield f"{stream} is owned by {state.owner[:12]}, which is gone"
    yield from _loose_image_records(world)


def _loose_image_records(world: StateAt) -> Iterator[str]:
    images = world.images
    for name in images.parts["image_name"].keys():  # noqa: SIM118 - iterating over a projection yields its states
        if images.named(name) is None:
            yield f"the name {name} leads to no image"
    needed = {digest for image in images for digest in images.documents_of(image.image_id).digests}
    yield from (f"manifest {digest} belongs to no image" for digest in set(images.parts["manifest"].keys()) - needed)


# -- disk --------------------------------------------------------------------------------------------------------------


def _names(path: Path) -> set[str]:
    try:
        return set(os.listdir(path))
    except FileNotFoundError:
        return set()


def _stored(data_root: Path, folder: str) -> set[str]:
    return {path.name for path in entries(data_root, folder)}


def hexadecimal(digests: Iterable[str]) -> set[str]:
    return {digest.partition(":")[2] for digest in digests}


def kept_files(world: StateAt) -> tuple[set[str], set[str]]:
    """Return the ids of the removed containers whose files are kept, and those of the kept folders of volumes."""
    records = [record for record in world.living("kept") if record.is_intact]
    return (
        {record.removed.key for record in records if record.removed.container is not None},
        {record.kept_id for record in records if record.removed.volume is not None},
    )


def _disk(engine: Engine, world: StateAt) -> Iterator[str]:
    root = engine.data_root
    existing = {state.container_id for state in containers_of(world)}
    kept_containers, kept_volumes = kept_files(world)
    yield from _strange("read-write layer", _stored(root, "rootfs") - existing - kept_containers)
    yield from _strange("container folder", _stored(root, "containers") - existing - kept_containers)
    yield from _strange("folder for /etc", _stored(root, "docker/containers") - existing - kept_containers)
    yield from _strange("kept volume", _stored(root, "kept") - kept_volumes)
    yield from (f"kept volume {name} is missing" for name in sorted(kept_volumes - _stored(root, "kept")))
    layers = {chain for state in containers_of(world) for chain in state.layers}
    blobs: set[str] = set()
    for image in world.living("image"):
        layers.update(image.chain)
        blobs.update(world.images.blobs_of(image))
    for record in world.living("kept"):
        if record.held_image is not None:
            layers.update(record.held_image.chain)
            blobs.update(record.held_image.blobs)
    leased = {digest for state in world.living("transfer") for digest in (*state.blobs, *state.layers)}
    have, expected, spared = _stored(root, "layers") - {"init"}, hexadecimal(layers), hexadecimal(leased)
    yield from _strange("layer", have - expected - spared)
    yield from (f"layer {name} is missing" for name in sorted(expected - have))
    have, expected = _names(root / "content" / "sha256"), hexadecimal(blobs)
    yield from _strange("blob", have - expected - spared)
    yield from (f"blob {name} is missing" for name in sorted(expected - have))
    yield from _strange("part of a blob", _names(root / "content" / "partial") - spared)
    received = {path.parent.name for path in root.glob("builds/*/received")}
    parts = {name for name in _stored(root, "builds") if len(name) == 64}
    yield from _strange("part of a build", parts - results_of_steps(events_of(engine)) - received)
    memory = f"ishmael-{hashlib.sha256(os.path.abspath(root).encode()).hexdigest()[:16]}-*"
    yield from _strange("secret of a build", map(str, Path("/dev/shm").glob(memory)))
    yield from _strange("volume", _stored(root, "volumes") - {state.name for state in world.living("volume")})
    have, expected = _stored(root, "snapshots"), {state.spec.snapshot_id for state in world.living("snapshot")}
    yield from _strange("snapshot", have - expected)
    yield from (f"snapshot {name} is missing" for name in sorted(expected - have))
    yield from _strange("temporary", _stored(root, "tmp"))
    yield from _strange("piece of trash", _stored(root, "trash"))
    yield from _strange("journalled exit", _names(root / "supervisor" / "exits"))


def results_of_steps(events: Iterable[Recorded]) -> set[str]:
    """Parts of the results of build steps that the log has not discarded. A key has one for each of its runs."""
    steps: dict[str, Step] = {}
    for recorded in events:
        if isinstance(recorded.event, BuildStepDone) and not recorded.event.found:
            steps[recorded.event.step.result_id] = recorded.event.step
        elif isinstance(recorded.event, ResultsDiscarded):
            removed = set(recorded.event.parts)
            steps = {key: step for key, step in steps.items() if removed.isdisjoint(step.parts)}
    return {part for step in steps.values() if step.parts for tree in (step.parts, *step.outputs) for part in tree}


def _exec_root(engine: Engine, world: StateAt) -> Iterator[str]:
    yield from _strange("claim of a cgroup", _names(engine.exec_root / "groups") - _alive(world).keys())
    yield from _strange("file in the mount point", _names(engine.exec_root / "rootfs"))


def _strange(what: str, names: Iterable[str]) -> Iterator[str]:
    return (f"{what} {name} is nobody's" for name in sorted(names))


# -- descriptors -------------------------------------------------------------------------------------------------------


def _descriptors(engine: Engine, world: StateAt) -> Iterator[str]:
    """Pipes in supervisor and copier disappear with their processes, and so do network namespaces in the engine."""
    alive = len(_alive(world)) + sum(state.status is ExecStatus.RUNNING for state in world.living("exec"))
    for pid in engine.supervisors():
        pipes = sum(link.startswith("pipe:") for link in _open_files(pid))
        if pipes > 4 * alive + 12:
            yield f"process {pid} of the supervisor holds {pipes} pipes for {alive} processes"
    if engine.process is not None:
        namespaces = {link for link in _open_files(engine.process.pid) if link.startswith("net:")}
        of_containers = set()
        for state in _alive(world).values():
            with contextlib.suppress(OSError):
                of_containers.add(os.readlink(f"/proc/{state.pid}/ns/net"))
        if len(namespaces - of_containers) > POOL_MAX + 1:
            yield f"the engine holds {len(namespaces - of_containers)} network namespaces that no container is in"


def _open_files(pid: int) -> list[str]:
    targets = []
    with contextlib.suppress(OSError):
        for entry in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                targets.append(os.readlink(f"/proc/{pid}/fd/{entry}"))
    return targets


TRASH = "piece of trash"
"""The prefix of findings about files that are swept every few seconds."""


def settled_without_leaks(engine: Engine, timeout_s: float = 30.0, *, besides: str = "") -> StateAt:
    """Wait until every intent has its outcome and nothing is left over, and return the state then.

    Fails with the findings after `timeout_s`. Findings that begin with `besides` are ignored.
    """
    deadline = time.monotonic() + timeout_s * PATIENCE
    while True:
        world = world_of(engine)
        wrong = unsettled(world) + overdue(world, time.time_ns())
        wrong += [leak for leak in leaks(engine, world) if not besides or besides not in leak]
        # A finding may be a change in progress, so it counts only if the log has not changed in the meantime.
        if not wrong or (world_of(engine).position == world.position and time.monotonic() > deadline):
            break
        assert time.monotonic() < deadline + 30, f"it never settles: {wrong}"
        time.sleep(0.2)
    assert not wrong, "\n".join(wrong)
    return world
