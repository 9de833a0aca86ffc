"""Finds out for `ishmaeld doctor` whether a container can start. It needs no image, and records no event."""

import contextlib
import errno
import mmap

import trio

from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.drift import Deviation, Difference, Outcome
from engine.aggregates.values.ids import ContainerID, scratch_id
from engine.drivers.interfaces.runtime import Launch, LogSpec, Runtime, Stdio
from engine.drivers.interfaces.storage import RootFilesystems
from engine.eventlog.store import StateStore
from engine.formats.oci import spec as oci
from engine.lib.errors import DriverError, Rejected
from engine.reactors.container.oci_process import ProcessInput, ProcessSpecs
from engine.reactors.settings import LiveSettings

_TOO_LONG_PAGES = 32
"""MAX_ARG_STRLEN."""


async def check_start(
    store: StateStore, settings: LiveSettings, specs: ProcessSpecs, layers: RootFilesystems, runtime: Runtime
) -> tuple[Outcome, ...]:
    """Test whether this host can start containers, and return the failure, if any.

    The test starts an empty container in the host's network and user namespaces, otherwise with the usual cgroup,
    mounts and security settings. Its command has an overlong argument on purpose, so no program ever runs. The test
    passes if only the last step, execve(2), fails with E2BIG.
    """
    container_id = ContainerID(store.entropy.hex_id())
    with trio.CancelScope(shield=True):
        try:
            rootfs = await layers.prepare(scratch_id(container_id), (), volatile=True)
            host = HostConfig(
                ipc_mode="private", userns_mode="host", init=False, shm_size=settings.config.default_shm_size_bytes
            )
            process = ProcessInput(
                owner_id=container_id,
                config=ContainerConfig(cmd=("/true", _TOO_LONG_PAGES * mmap.PAGESIZE * "x")),
                env=(),
                host=host,
                rootfs=rootfs,
                files={"/true": "/bin/true"},
                shared=oci.Shared(host_network=True),
            )
            spec = await specs.of_process(process)
            log = LogSpec(driver="none")
            await runtime.start(
                Launch(container_id=container_id, run=1, spec=spec, rootfs=rootfs, stdio=Stdio(), log=log)
            )
        except (DriverError, Rejected) as error:
            if not isinstance(error, DriverError) or error.errno != errno.E2BIG:
                details = f"it cannot start: {error.message}"
                failure = Difference(kind="container", subject="for a test", deviation=Deviation.WRONG, details=details)
                return (Outcome(difference=failure),)
        finally:
            with contextlib.suppress(DriverError):  # The engine's next start removes what is left.
                await runtime.forget(container_id, 1)
                await layers.discard_rootfs(scratch_id(container_id))
    return ()
