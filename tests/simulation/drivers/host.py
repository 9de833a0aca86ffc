"""Look-ups on a simulated machine: the host's facts, users, devices."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import trio

from engine.drivers.interfaces.host import HostFacts
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.formats.oci.resources import DeviceNode
from engine.formats.oci.spec import Identity
from tests.simulation.machine import Machine


class SimulatedHost:
    def __init__(self, name: str = "simulated", boots: int = 0) -> None:
        self._boots = boots
        self._name = name

    @property
    def security(self) -> frozenset[str]:
        return self.facts().security

    def facts(self) -> HostFacts:
        return HostFacts(
            name=self._name,
            kernel_version="6.6.0",
            operating_system="Simulated",
            os_version="1",
            architecture="amd64",
            machine="x86_64",
            cpus=2,
            memory_bytes=8 << 30,
            cgroup_version="2",
            limits=frozenset(),
            security=frozenset({"seccomp"}),
            ip_forwarding=True,
            open_files=10,
            boot_id=f"boot-{self._boots}",
        )

    def is_forwarding(self) -> bool:
        return self.facts().ip_forwarding

    def free_descriptors(self) -> int:
        return 1 << 20

    def has_room(self, path: str) -> bool:
        return True

    async def takes_writes(self, folder: str, timeout_s: float) -> bool:
        return True

    async def listeners_at(self, path: str) -> int:
        return 1

    async def has_socket(self, path: str) -> bool:
        return True

    async def mounts_deleted_file(self, pid: int, name: str) -> bool:
        return False

    def file_system(self, path: str) -> str:
        return "extfs"

    def emulated(self) -> tuple[str, ...]:
        return ()

    async def runtime_features(self, command: tuple[str, ...]) -> str:
        return ""

    def cpu_usage(self) -> tuple[int, int]:
        return 0, 2


class SimulatedFileWatcher:
    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    @contextmanager
    def watch(self, paths: Sequence[str]) -> Iterator[Any]:
        yield SimpleNamespace(changed=self._machine.file_changed.wait)


class SimulatedIdentities:
    async def resolve(self, user: str, groups: Sequence[str], rootfs: RootFilesystem) -> Identity:
        await trio.lowlevel.checkpoint()
        return Identity()

    async def resolve_running(
        self, user: str, groups: Sequence[str], rootfs: RootFilesystem, container_id: str, pid: int
    ) -> Identity:
        return await self.resolve(user, groups, rootfs)

    async def owner_in_image(self, path: str, rootfs: RootFilesystem) -> tuple[int, int]:
        await trio.lowlevel.checkpoint()
        return 0, 0


class NoDevices:
    async def find(self, path_on_host: str, path_in_container: str, access: str) -> tuple[DeviceNode, ...]:
        await trio.lowlevel.checkpoint()
        return ()

    async def specifications(self, folders: object) -> tuple[list[object], list[str]]:
        return [], []

    async def programs(self, names: object) -> dict[str, str]:
        return {}

    async def numbers(self, path: str) -> tuple[int, int]:
        await trio.lowlevel.checkpoint()
        return 8, 0

    async def all(self) -> tuple[DeviceNode, ...]:
        await trio.lowlevel.checkpoint()
        return ()
