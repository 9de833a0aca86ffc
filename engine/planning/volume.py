"""Checks the name and the options of a new volume, with the messages of moby's volume service and local driver.

Pure. Source: moby daemon/volume/service, daemon/volume/local.
"""

from collections.abc import Mapping

from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.ids import RESTRICTED_NAME
from engine.aggregates.values.volume.drivers import VolumeDriver
from engine.lib.errors import Reason, Rejected


def check_name(name: str) -> None:
    """Raise Rejected(INVALID) for an invalid name, with the message of moby's volume service."""
    if len(name) == 1:
        message = "volume name is too short, names should be at least two alphanumeric characters"
        raise Rejected(Reason.INVALID, f"create {name}: {message}")
    if not RESTRICTED_NAME.fullmatch(name):
        raise Rejected(
            Reason.INVALID,
            f'create {name}: "{name}" includes invalid characters for a local volume name, only '
            '"[a-zA-Z0-9][a-zA-Z0-9_.-]" are allowed. If you intended to pass a host directory, use absolute path',
        )


def check_driver(
    name: str, driver: str, options: Mapping[str, str], drivers: Mapping[str, VolumeDriver], *, quotas: bool
) -> None:
    """Check a driver and its options before anything is recorded. `quotas` says whether volumes can be limited.

    Raises:
        Rejected: NOT_FOUND for an unknown driver, INVALID for its options.
    """
    record = drivers.get(driver)
    if record is None:
        raise Rejected(
            Reason.NOT_FOUND,
            f'create {name}: error looking up volume plugin {driver}: plugin "{driver}" not found',
        )
    try:
        record.check(options, quotas)
    except ValueError as error:
        raise Rejected(Reason.INVALID, f"create {name}: {error}") from error


def mount_options(
    driver: str, options: Mapping[str, str], drivers: Mapping[str, VolumeDriver]
) -> Mapping[str, str] | None:
    """Translate a volume's options into options for the driver `local`, if its driver mounts volumes through that one.

    Return None if the driver needs no translation, so that the volume's options apply unchanged.
    """
    record = drivers.get(driver)
    return record.local_options(options) if record is not None and record.local_options is not None else None


def host_paths(host: HostConfig) -> tuple[str, ...]:
    """Return the source of each `--mount` and `--device` of a container.

    A swarm task gets its cluster volumes in these two ways, so their paths on the host are in the result.
    """
    return (*(mount.source for mount in host.mounts or ()), *(device.path_on_host for device in host.devices or ()))
