"""Builds the settings that a container's log driver needs, and locates the container's log file.

The settings include the container's decrypted environment, so they may contain secrets.
"""

from collections.abc import Iterable, Mapping

from engine.aggregates.container.log_options import reads_from_cache
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.logging.files import LogFile, log_file
from engine.aggregates.values.logging.subject import LogSubject
from engine.drivers.interfaces.runtime import LogSpec
from engine.drivers.interfaces.storage import FolderReader
from engine.lib.gocompat.rfc3339 import fixed_time_of


def log_spec(state: ContainerState, *, env: tuple[str, ...], folder: str, hostname: str) -> LogSpec:
    """Return the settings and container details that the log driver needs when a container starts.

    `folder` is the container's directory on the host, where log files are written. `hostname` is the name of the host.
    """
    log = state.host.log_config
    cached = reads_from_cache(log)
    file = log_file(log.type, cached=cached, folder=folder, container_id=state.container_id)
    path = file.path if file is not None else ""
    command = (*(state.config.entrypoint or ()), *(state.config.cmd or ()))
    subject = LogSubject(
        config=log.config or {},
        container_id=state.container_id,
        name=state.name,
        path=command[0] if command else "",
        args=command[1:],
        image_id=state.image_id,
        image_name=state.config.image,
        created_at=fixed_time_of(state.created_at),
        env=env,
        labels=state.config.labels or {},
        hostname=hostname,
        log_path="" if cached else path,
    )
    return LogSpec(driver=log.type, path="" if cached else path, cache_path=path if cached else "", subject=subject)


def readable_log(state: ContainerState, folder: str) -> LogFile | None:
    """Return the file that `docker logs` reads; None for a driver that cannot be read and has no cache."""
    config = state.host.log_config
    return log_file(config.type, cached=reads_from_cache(config), folder=folder, container_id=state.container_id)


def log_paths(folders: FolderReader, states: Iterable[ContainerState]) -> Mapping[ContainerID, str]:
    """Return the current log files of those containers whose output is stored on this host."""
    logs = {state.container_id: readable_log(state, folders.path(state.container_id)) for state in states}
    return {container_id: log.path for container_id, log in logs.items() if log is not None}
