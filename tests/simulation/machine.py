"""A machine in memory: the kernel, the supervisor and the disk, which survive the engine.

Owns: processes and their exits, network namespaces with their contents, bridges, published ports, cgroups, read-write
layers, folders, volumes, and the supervisor's journal of exits. Every change is one step, which no death can interrupt.
Impossible states (two first processes of one container, the same address twice on one bridge) are recorded immediately
as a `violation`. Does not know: engines, ports, the log.
"""

import math
import os
import select
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

import trio

from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.interfaces.network import NetworkSpec
from engine.drivers.interfaces.runtime import Exit
from engine.drivers.interfaces.storage import RotatedFile
from tests.simulation.drivers.csi import SimulatedStorage
from tests.simulation.drivers.swarm import simulated_swarm_drivers

Key = tuple[str, int, str]
"""Container, run, exec ("" for the first process)."""
SIGKILL = 9


@dataclass(frozen=True)
class Behaviour:
    """The behaviour of a simulated process.

    Attributes:
        after_s: The time until it exits by itself, None for never.
        code: Its exit code then.
        on_term: Its exit code after SIGTERM, None if it ignores the signal.
        linger_s: The time from SIGTERM to its exit.
    """

    after_s: float | None = None
    code: int = 0
    on_term: int | None = 143
    linger_s: float = 0.0

    @property
    def words(self) -> list[str]:
        after = "" if self.after_s is None else str(self.after_s)
        term = "" if self.on_term is None else str(self.on_term)
        return ["act", after, str(self.code), term, str(self.linger_s)]

    @classmethod
    def of(cls, argv: list[str]) -> Behaviour:
        if len(argv) != 5 or argv[0] != "act":
            return cls(after_s=0.01)
        return cls(
            after_s=float(argv[1]) if argv[1] else None,
            code=int(argv[2]),
            on_term=int(argv[3]) if argv[3] else None,
            linger_s=float(argv[4]),
        )


class Namespace:
    """A network namespace: it exists while there is a descriptor of it or a process in it."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        self.members = 0
        self.endpoints: dict[str, tuple[str, str]] = {}
        """Endpoint id -> (bridge, address)."""
        self.interfaces: dict[str, str] = {}
        """Interface -> endpoint id."""

    def descriptor(self) -> int:
        """Return a descriptor for the engine, which closes it."""
        return os.dup(self._writer)

    def opened(self) -> None:
        """Close the machine's own descriptor: from now on only others keep the namespace."""
        os.close(self._writer)
        self._writer = -1

    def enter(self) -> int:
        """Return a descriptor of the namespace, found by one of its processes."""
        if self._writer < 0:
            self._writer = os.open(f"/proc/self/fd/{self._reader}", os.O_WRONLY)
        descriptor = os.dup(self._writer)
        self.opened()
        return descriptor

    @property
    def alive(self) -> bool:
        if self.members or self._writer >= 0:
            return True
        poll = select.poll()
        poll.register(self._reader, select.POLLIN)
        return not any(event & select.POLLHUP for _, event in poll.poll(0))

    def close(self) -> None:
        for fd in (self._reader, self._writer):
            if fd >= 0:
                os.close(fd)


@dataclass
class Process:
    pid: int
    key: Key
    behaviour: Behaviour
    namespace: Namespace | None
    group: str
    held: bool = True
    """Whether the supervisor holds it, so that its exit will be known."""
    frozen: bool = False
    pending: int = 0
    signals: list[int] = field(default_factory=list)
    ending: trio.Event = field(default_factory=trio.Event)
    code: int | None = None
    began: float = field(default_factory=trio.current_time)
    ports: dict[int, float] = field(default_factory=dict)
    """The TCP ports on which it listens, each with the seconds that it needs to begin."""


@dataclass(frozen=True)
class Ended:
    """The real exit of a process. `known` says whether the supervisor saw it."""

    key: Key
    code: int
    known: bool


class Machine:
    def __init__(self, random: Random, nursery: trio.Nursery, now_ns: Callable[[], int]) -> None:
        self._nursery = nursery
        self._now_ns = now_ns
        self.frozen_can_die = random.random() < 0.5
        """As with cgroup version 2."""
        self.address = "10.0.2.15"
        self._pids = 100
        self.boots = 0
        self.generation = 0
        """The number of the current supervisor."""
        self.processes: dict[int, Process] = {}
        self.journal: dict[Key, Exit] = {}
        self.ooms: dict[tuple[str, int], int] = {}
        """(Container, run) -> the number of processes that the kernel killed for lack of memory."""
        self.short_of_memory = trio.Event()
        self.cgroups: set[str] = set()
        self.namespaces: list[Namespace] = []
        self.bridges: dict[str, NetworkSpec] = {}
        self.published: dict[PublishedPort, str] = {}
        """Published port -> endpoint id."""
        self.held_until: dict[tuple[str, int], float] = {}
        """Address and port of the host -> the end of its hold, on trio's clock."""
        self.files = {"/etc/resolv.conf": "nameserver 192.0.2.53\n"}
        """The host's configuration files."""
        # So few ranges of ids that they are reused, and run out.
        self.files |= dict.fromkeys(("/etc/subuid", "/etc/subgid"), f"ishmael:1000000:{2 * 65536}\n")
        self.file_changed = trio.Event()
        self.rootfs: set[str] = set()
        self.folders: dict[str, dict[str, str]] = {}
        self.rotated: dict[str, list[RotatedFile]] = {}
        """By the path of the current log file, oldest first."""
        self.foreign_bytes = 0
        """What other programs have on the disk."""
        self.parts: dict[str, dict[str, bytes]] = {}
        """Parts of builds: files by path."""
        self.snapshots: set[str] = set()
        self.folder_identities: dict[str, str] = {}
        """The bind folders that a test has replaced, by path. With "" the folder is gone, until a start creates it."""
        self.shares: set[str] = set()
        """The folders that are on NFS."""
        self.single_files: set[str] = set()
        """The sources of binds that are no folders."""
        self.snapshot_room_bytes = 1 << 40
        self.open_files: set[str] = set()
        """The paths that all containers have open for writing."""
        self.unstartable: set[str] = set()
        """The containers whose starts fail."""
        self.failing_restores = 0
        """How many of the next restores of folders fail halfway."""
        self.swapped: set[str] = set()
        """The snapshots whose files were exchanged with those of a volume."""
        self.volumes: dict[str, bool] = {}
        """Name -> whether it is mounted."""
        self.mounted_volumes: set[str] = set()
        """The volumes on which an administrator has mounted a disk."""
        self.kept_volumes: set[str] = set()
        """The ids under which folders of removed volumes are kept."""
        self.file_bytes: dict[str, int] = {}
        """What a measurement finds, if a test has set it: by the volume, kept folder, snapshot or container."""
        self.blobs: dict[str, bytes] = {}
        self.cluster_storage = SimulatedStorage()
        self.swarm = simulated_swarm_drivers(self.cluster_storage)
        self.begun: list[Key] = []
        self.ended: list[Ended] = []
        self.violations: list[str] = []
        self.listeners: list[Callable[[Exit], None]] = []
        self.lost: list[Callable[[], None]] = []

    # -- processes -----------------------------------------------------------------------------------------------------

    def find(self, container_id: str, exec_id: str = "", *, held: bool = True) -> Process | None:
        for process in self.processes.values():
            if process.key[0] == container_id and process.key[2] == exec_id and process.held == held:
                return process
        return None

    def spawn(self, key: Key, behaviour: Behaviour, namespace: Namespace | None) -> Process:
        if not key[2]:
            others = [p for p in self.processes.values() if p.key[0] == key[0]]
            if others:
                self.violations.append(f"run {key[1]} of {key[0][:12]} began beside {[p.key[1:] for p in others]}")
            if any(ended.key == key and ended.known for ended in self.ended):
                self.violations.append(f"run {key[1]} of {key[0][:12]} began twice")
            self.cgroups.add(key[0])
        self.begun.append(key)
        self._pids += 1
        process = Process(self._pids, key, behaviour, namespace, key[0])
        if namespace is not None:
            namespace.members += 1
        self.processes[process.pid] = process
        self._nursery.start_soon(self._live, process, name=f"process {process.pid}")
        return process

    async def _live(self, process: Process) -> None:
        """Run until the process is ended, or ends by itself."""
        behaviour = process.behaviour
        with trio.move_on_after(float("inf") if behaviour.after_s is None else behaviour.after_s):
            await process.ending.wait()
        while process.frozen and process.pid in self.processes:
            await trio.sleep(0.05)
        if process.pid in self.processes and process.code is None:
            self.end(process, behaviour.code)

    def signal(self, process: Process, number: int) -> None:
        if process.frozen and not (number == SIGKILL and self.frozen_can_die):
            process.pending = process.pending if process.pending == SIGKILL else number
            return
        process.signals.append(number)
        if number == SIGKILL:
            self.end(process, 128 + SIGKILL)
        elif number == 15 and process.behaviour.on_term is not None:
            self._nursery.start_soon(self._linger, process, name=f"end of {process.pid}")

    async def _linger(self, process: Process) -> None:
        await trio.sleep(process.behaviour.linger_s)
        while process.frozen and process.pid in self.processes:
            await trio.sleep(0.05)
        if process.pid in self.processes:
            self.end(process, process.behaviour.on_term or 0)

    def end(self, process: Process, code: int) -> None:
        """End a process. If it is the first one of a container, all others in its PID namespace end, too."""
        del self.processes[process.pid]
        process.code = code
        process.ending.set()
        if process.namespace is not None:
            process.namespace.members -= 1
        self.ended.append(Ended(process.key, code, process.held))
        if process.held:
            self._journal(process, code)
        if not process.key[2]:
            for other in [p for p in self.processes.values() if p.group == process.group]:
                self.end(other, 128 + SIGKILL)

    def run_out_of_memory(self, process: Process) -> None:
        """Kill a process of its container, or the process itself if it is the last."""
        key = process.key[0], process.key[1]
        self.ooms[key] = self.ooms.get(key, 0) + 1
        self.short_of_memory.set()
        self.short_of_memory = trio.Event()
        others = [p for p in self.processes.values() if p.group == process.group and p.key[2]]
        self.end(others[0] if others else process, 128 + SIGKILL)

    def _journal(self, process: Process, code: int) -> None:
        key = process.key
        exited = Exit(
            container_id=key[0], run=key[1], exec_id=key[2], exit_code=code, finished_at_ns=self._now_ns(),
            oom_killed=not key[2] and key[:2] in self.ooms,
            ran_for_ns=int((trio.current_time() - process.began) * 1e9),
        )  # fmt: skip
        self.journal[key] = exited
        for notify in list(self.listeners):
            notify(exited)

    def freeze(self, container_id: str, *, frozen: bool) -> bool:
        """Return whether there was anything to freeze or thaw."""
        members = [p for p in self.processes.values() if p.group == container_id]
        for process in members:
            process.frozen = frozen
            if not frozen and process.pending and process.pid in self.processes:
                pending, process.pending = process.pending, 0
                self.signal(process, pending)
        return bool(members)

    def forget(self, key: Key) -> None:
        """Delete the journal's entry, and the remaining cgroup of a container that is not held."""
        self.journal.pop(key, None)
        if not key[2] and self.find(key[0]) is None:
            for process in [p for p in self.processes.values() if p.group == key[0]]:
                if process.pid in self.processes:
                    self.end(process, 128 + SIGKILL)
            self.cgroups.discard(key[0])

    def lose_supervisor(self) -> None:
        """The supervisor dies. Its processes continue without a parent, and a new supervisor is available
        immediately."""
        self.generation += 1
        for process in self.processes.values():
            process.held = False
        for notify in list(self.lost):
            notify()

    def write_file(self, path: str, text: str) -> None:
        self.files[path] = text
        self.file_changed.set()
        self.file_changed = trio.Event()

    def reboot(self) -> None:
        """Only the contents of the disk are kept."""
        self.boots += 1
        self.cluster_storage.reboot()
        self.swarm = simulated_swarm_drivers(self.cluster_storage)
        self.generation += 1
        for process in list(self.processes.values()):
            process.held = False
            if process.pid in self.processes:
                self.end(process, 255)
        self.cgroups.clear()
        self.bridges.clear()
        self.published.clear()
        self.held_until.clear()
        self.volumes = dict.fromkeys(self.volumes, False)

    # -- network -------------------------------------------------------------------------------------------------------

    def unshare(self) -> Namespace:
        namespace = Namespace()
        self.namespaces.append(namespace)
        return namespace

    def living_namespaces(self) -> list[Namespace]:
        for namespace in [n for n in self.namespaces if not n.alive]:
            namespace.close()
            self.namespaces.remove(namespace)
        return self.namespaces

    def connect(self, namespace: Namespace, interface: str, endpoint_id: str, bridge: str, address: str) -> None:
        """Create a veth between a bridge and a namespace."""
        for other in self.living_namespaces():
            for held, (where, other_ports) in other.endpoints.items():
                if where == bridge and other_ports == address and held != endpoint_id:
                    self.violations.append(f"{address} is twice on bridge {bridge}: {held[:7]} and {endpoint_id[:7]}")
        namespace.endpoints[endpoint_id] = (bridge, address)
        namespace.interfaces[interface] = endpoint_id

    def disconnect(self, endpoint_id: str) -> None:
        for namespace in self.living_namespaces():
            namespace.endpoints.pop(endpoint_id, None)
            namespace.interfaces = {n: e for n, e in namespace.interfaces.items() if e != endpoint_id}

    def veths(self) -> dict[str, Namespace]:
        """Return endpoint id -> its namespace."""
        return {endpoint: n for n in self.living_namespaces() for endpoint in n.endpoints}

    def publish(self, port: PublishedPort, endpoint_id: str) -> None:
        for other, owner in self.published.items():
            family = (":" in other.host_ip) == (":" in port.host_ip)
            if family and (other.host_port, other.protocol) == (port.host_port, port.protocol) and owner != endpoint_id:
                self.violations.append(f"port {port.host_port} of {endpoint_id[:7]} is {owner[:7]}'s already")
        self.published[port] = endpoint_id

    @property
    def used_bytes(self) -> int:
        """The space of blobs, rotated output and other programs. Nothing else takes any."""
        output_bytes = sum(file.size for files in self.rotated.values() for file in files)
        return self.foreign_bytes + output_bytes + sum(map(len, self.blobs.values()))

    def is_held(self, host_port: int, host_ip: str = "0.0.0.0") -> bool:
        """Whether a client waits if nothing listens."""
        return self.held_until.get((host_ip, host_port), -math.inf) > trio.current_time()

    def close(self) -> None:
        for namespace in self.namespaces:
            namespace.close()
