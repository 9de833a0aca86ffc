"""Random histories of a whole host: containers, names, addresses, ports, volumes and tags, as transactions.

Owns: the steps of the API and the reactors, each as one transaction of engine/planning/transactions.py. A refused step
changes nothing. Hypothesis selects the steps; the log in memory is the history.
"""

import itertools
from collections.abc import Callable, Iterable
from typing import Any

from hypothesis import strategies as st

from engine.aggregates import volume
from engine.aggregates.container import commands as c
from engine.aggregates.container import exec as exec_
from engine.aggregates.container.lifecycle import STARTABLE, Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.image import image
from engine.aggregates.network import network
from engine.aggregates.network.network import NetworkState
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, PortBinding, RestartPolicy
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.image.descriptor import OCI_CONFIG, Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.target import image_alone
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.network.subnet import Pool
from engine.lib.errors import Rejected
from engine.planning import transactions
from engine.planning.image.names import change_names
from engine.planning.transactions import EphemeralRange
from engine.projections.images import Images
from tests.support.memory import Memory

CONTAINERS = [digit * 64 for digit in "abc"]
IMAGES = [f"sha256:{digit * 64}" for digit in "12"]
NETWORKS = {"front": "d1" * 32, "back": "d2" * 32}
TAG = "docker.io/library/alpine:latest"
EPHEMERAL = EphemeralRange(first=40000, last=40007)
NAMES = ["web", "db"]


class World:
    """A host in memory. Every step returns whether it was accepted."""

    def __init__(self) -> None:
        self.memory = Memory()
        self._counter = itertools.count(1)
        for number, (name, network_id) in enumerate(NETWORKS.items()):
            pool = Pool(subnet=f"172.{18 + number}.0.0/29", gateway=f"172.{18 + number}.0.1")
            settings = network.NetworkSettings(name=name, driver="bridge", pools=(pool,))
            self.tell(
                network.CreateNetwork(network_id=network_id, at=1, settings=settings),
                network.ReportNetworkReady(network_id=network_id),
            )
        self.add_image(IMAGES[0])
        self.create_volume()

    def tell(self, *commands: Command) -> bool:
        try:
            self.memory.execute(*commands)
        except Rejected:
            return False
        return True

    def container(self, container_id: str) -> ContainerState:
        state = self.memory.state("container", container_id)
        assert isinstance(state, ContainerState)
        return state

    def find_network(self, reference: str) -> NetworkState | None:
        state = self.memory.state("network", NETWORKS.get(reference, reference))
        return state if state.status is network.NetworkStatus.READY else None

    def random_hex(self) -> str:
        return f"{next(self._counter):064x}"

    # -- steps ---------------------------------------------------------------------------------------------------------

    def add_image(self, image_id: str) -> bool:
        config = Descriptor(media_type=OCI_CONFIG, digest=image_id, size=2)
        return self.tell(
            image.AddImage(
                image_id=image_id,
                at=1,
                platform=Platform(os="linux", architecture="amd64"),
                created_at=1,
                layers=(),
                config=config,
                labels={},
            )
        )

    def tag(self, image_id: str) -> bool:
        return self.tell(*change_names(self.images(), {TAG: image_alone(image_id)}, 2))

    def untag(self, image_id: str) -> bool:
        return self.tell(*change_names(self.images(), dict.fromkeys(self.images().names_of(image_id).tags), 2))

    def images(self) -> Images:
        images = Images()
        for image_id in IMAGES:
            images.settle(f"image:{image_id}", self.memory.state("image", image_id))
        images.parts["image_name"].settle(f"image_name:{TAG}", self.memory.state("image_name", TAG))
        return images

    def remove_image(self, image_id: str) -> bool:
        names = dict.fromkeys(self.images().names_of(image_id).tags)
        deletion = image.RemoveImage(image_id=image_id, at=3)
        return self.tell(*change_names(self.images(), names, 3, deletions=[deletion])) and (
            self.tell(image.ReportImageRemoved(image_id=image_id, layers=()))
        )

    def create_volume(self) -> bool:
        return self.tell(volume.CreateVolume(name="data", at=1, driver="local", options={}, labels={}, anonymous=False))

    def remove_volume(self) -> bool:
        removed = self.tell(volume.RemoveVolume(name="data", at=1))
        return removed and self.tell(volume.ReportVolumeRemoved(name="data"))

    def create(self, container_id: str, name: str, *, published: bool, auto_remove: bool, always: bool) -> bool:
        bindings = {"80/tcp": (PortBinding(),), "81/tcp": (PortBinding(host_port="8081"),)} if published else {}
        policy = RestartPolicy(name="always" if always and not auto_remove else "no")
        host = HostConfig(network_mode="front", port_bindings=bindings, auto_remove=auto_remove, restart_policy=policy)
        command = c.CreateContainer(
            container_id=container_id,
            at=next(self._counter),
            name=name,
            image_id=IMAGES[0],
            layers=(),
            config=ContainerConfig(cmd=("x",), hostname=container_id[:12]),
            env=None,
            host=host,
            networks=tuple(NetworkAttachment(name=network, network_id=id_) for network, id_ in NETWORKS.items()),
            mounts=(MountPoint(type="volume", destination="/data", name="data"),),
            platform="linux",
            runtime="native",
        )
        return self.tell(*transactions.create(command))

    def start_commands(self, container_id: str) -> tuple[Command, ...]:
        return transactions.start(
            self.container(container_id),
            c.StartContainer(container_id=container_id, at=next(self._counter)),
            find_network=self.find_network,
            endpoint_ids=self.random_hex,
            seed=lambda size: bytes(size),
            ephemeral=EPHEMERAL,
            containers=(),
        )

    def start(self, container_id: str) -> bool:
        state = self.container(container_id)
        if state.status not in STARTABLE:
            return self.tell(c.StartContainer(container_id=container_id, at=1))
        try:
            commands = self.start_commands(container_id)
        except Rejected:
            return False
        return self.tell(*commands)

    def started(self, container_id: str) -> bool:
        state = self.container(container_id)
        endpoints = tuple(
            endpoint
            for network_id in NETWORKS.values()
            if (endpoint := self.memory.state("network", network_id).endpoints.get(container_id)) is not None
        )
        held_ports = self.memory.state("ports", "host").held.get(container_id, ())
        return state.starting and self.tell(
            c.ReportStarted(
                container_id=container_id, run=state.run, at=9, pid=7, endpoints=endpoints, ports=held_ports
            )
        )

    def start_failed(self, container_id: str) -> bool:
        state = self.container(container_id)
        report = c.ReportStartFailed(container_id=container_id, run=state.run, at=9, error="no", exit_code=127)
        return state.starting and self.tell(report, *transactions.release(state, self.find_network))

    def exited(self, container_id: str) -> bool:
        state = self.container(container_id)
        report = c.ReportExited(container_id=container_id, run=state.run, at=9, exit_code=0, oom_killed=False)
        return state.alive and self.tell(report, *transactions.release(state, self.find_network))

    def stop(self, container_id: str) -> bool:
        return self.tell(c.StopContainer(container_id=container_id, at=9, signal=15, deadline=19))

    def rename(self, container_id: str, name: str) -> bool:
        return self.tell(*transactions.rename(self.container(container_id), name))

    def remove(self, container_id: str, *, force: bool) -> bool:
        return self.tell(c.RemoveContainer(container_id=container_id, at=9, force=force, volumes=False))

    def removed(self, container_id: str) -> bool:
        state = self.container(container_id)
        removing = state.status is Status.REMOVING and not state.alive
        return removing and self.tell(*transactions.removed(state, 9, self.find_network))

    def exec(self, container_id: str) -> bool:
        exec_id = self.random_hex()
        create = exec_.CreateExec(
            exec_id=exec_id,
            at=9,
            container_id=container_id,
            spec=exec_.ExecSpec(),
            secret=EncryptedValue(owner=f"container:{container_id}", box=b"x"),
            entrypoint="sh",
        )
        return self.container(container_id).alive and self.tell(
            create, exec_.StartExec(exec_id=exec_id, at=9, detach=False, tty=False)
        )

    def exec_ended(self, number: int, *, swept: bool) -> bool:
        """End the oldest of this many execs (modulo), and optionally sweep it."""
        exec_ids = [recorded.key for recorded in self.memory.log if isinstance(recorded.event, exec_.ExecCreated)]
        if not exec_ids:
            return False
        exec_id = exec_ids[number % len(exec_ids)]
        sweep = (exec_.RemoveExec(exec_id=exec_id),) if swept else ()
        return self.tell(exec_.ReportExecExited(exec_id=exec_id, at=9, exit_code=0), *sweep)

    # -- invariants ----------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check that removed containers hold nothing, every name has an owner, and every running container has all that
        it was given."""
        self.memory.check()
        for container_id in CONTAINERS:
            state = self.container(container_id)
            if state.status not in (Status.ABSENT, Status.REMOVED):
                assert self.memory.state("name", f"container/{state.name}").owner == container_id
                assert container_id in self.memory.state("volume", "data").references
            holds = state.alive or state.starting
            for network_id in NETWORKS.values():
                assert (container_id in self.memory.state("network", network_id).endpoints) == holds
            published = bool(state.host.port_bindings)
            assert (container_id in self.memory.state("ports", "host").held) == (holds and published)
        for name in NAMES:
            owner = self.memory.state("name", f"container/{name}").owner
            assert not owner or self.container(owner).name == name
        self._check_tags()

    def _check_tags(self) -> None:
        assert (self.memory.state("image_name", TAG).target is None) == (self.images().named(TAG) is None)


def steps(world: World) -> dict[str, Callable[..., Any]]:
    """Return the steps by name, for a random selection: step(draw) with draw(strategy)."""
    who, name, which = st.sampled_from(CONTAINERS), st.sampled_from(NAMES), st.sampled_from(IMAGES)
    yes = st.booleans()
    return {
        "create": lambda draw: world.create(
            draw(who), draw(name), published=draw(yes), auto_remove=draw(yes), always=draw(yes)
        ),
        "start": lambda draw: world.start(draw(who)),
        "started": lambda draw: world.started(draw(who)),
        "start failed": lambda draw: world.start_failed(draw(who)),
        "exited": lambda draw: world.exited(draw(who)),
        "stop": lambda draw: world.stop(draw(who)),
        "rename": lambda draw: world.rename(draw(who), draw(name)),
        "remove": lambda draw: world.remove(draw(who), force=draw(yes)),
        "removed": lambda draw: world.removed(draw(who)),
        "exec": lambda draw: world.exec(draw(who)),
        "exec ended": lambda draw: world.exec_ended(draw(st.integers(0, 9)), swept=draw(yes)),
        "add image": lambda draw: world.add_image(draw(which)),
        "tag": lambda draw: world.tag(draw(which)),
        "untag": lambda draw: world.untag(draw(which)),
        "remove image": lambda draw: world.remove_image(draw(which)),
        "volume": lambda draw: world.create_volume(),
        "remove volume": lambda draw: world.remove_volume(),
    }


def histories(choices: Iterable[str]) -> st.SearchStrategy[list[str]]:
    """Names of steps; those that continue a life cycle have a higher probability."""
    names = sorted(choices)
    likely = ["create", "start", "started", "exited", "removed", "remove"]
    return st.lists(st.sampled_from([*names, *likely * 3]), min_size=50, max_size=90)
