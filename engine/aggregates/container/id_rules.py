"""Checks whether a container can have `userns=auto` or id-mapped bind mounts (docs/guides/ids.md).

With `userns=auto`, a container gets a range of user and group ids that no other container has. The engine refuses these
options if it cannot enforce them. It checks at the container's creation and again at each start, because the host or
the engine's configuration may have changed.
"""

from collections.abc import Iterator, Mapping, Sequence

from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.security import OWN_RANGE, has_own_range, has_writable_cgroups
from engine.aggregates.values.volume.drivers import PLUGIN
from engine.lib import shell
from engine.lib.errors import Reason, Rejected


def check_ids(host: HostConfig, mounts: Sequence[MountPoint], facts: RuleFacts, external_runtime: str) -> None:
    """Check that a container can have its own range of user ids (`userns=auto`) or id-mapped bind mounts.

    Does nothing if it asks for neither. `external_runtime` is the name of its OCI runtime, or "" for the built-in one.

    Raises:
        Rejected: INVALID if the host, the runtime or another option of the container rules them out.
    """
    option = OWN_RANGE if has_own_range(host) else "idmap" if any(point.idmap for point in mounts) else ""
    if not option:
        return
    if facts.id_mapping_obstacle:
        raise Rejected(Reason.INVALID, f"{option} cannot be used: {facts.id_mapping_obstacle}")
    conflicts = [f"the runtime {external_runtime}"] if external_runtime else []
    if has_own_range(host):
        conflicts += _conflicts_of_range(host, mounts, facts)
    if conflicts:
        hint = _exemption_hint(host) if has_own_range(host) and host.userns_mode != "host" else ""
        raise Rejected(Reason.INVALID, f"conflicting options: {option} and {conflicts[0]}{hint}")


def default_range_warnings(requested: HostConfig, host: HostConfig, mounts: Sequence[MountPoint]) -> Iterator[str]:
    """Yield a warning for each bind mount that the container may unexpectedly be unable to write to.

    This concerns writable bind mounts without `idmap`, in a container that got its own range of user ids from
    `default-userns-mode`. The user did not ask for that range, and probably expects Docker's behaviour, where the
    container's root can write to any bound folder.
    """
    if has_own_range(host) and not has_own_range(requested):
        for point in (point for point in mounts if point.type == "bind" and point.rw and not point.idmap):
            yield (
                f"With default-userns-mode, the container can write to {point.source} only as far as everybody can. "
                f"To give it the owner's rights, add {shell.command(t'--security-opt idmap={point.destination}')}."
            )


def _exemption_hint(host: HostConfig) -> str:
    warning = ", but a privileged one is then root on the host" if host.privileged else ""
    return f" (hint: if it is the engine's default, --userns=host exempts a container{warning})"


def _conflicts_of_range(host: HostConfig, mounts: Sequence[MountPoint], facts: RuleFacts) -> Iterator[str]:
    if host.userns_mode == "host":
        yield "the host's user namespace"
    if facts.remapped:
        yield "userns-remap, which gives all containers the same ids"
    if host.privileged and host.cgroupns_mode == "host":
        yield "the host's cgroup namespace in privileged mode"
    for kind, mode in (("network", host.network_mode), ("PID", host.pid_mode), ("IPC", host.ipc_mode)):
        if mode == "host":
            yield f"the host's {kind} namespace"
        elif mode.startswith("container:"):
            yield f"the {kind} namespace of another container"
    if has_writable_cgroups(host) and not host.privileged:
        yield "writable cgroups without privileged mode"
    for point in mounts:
        if point.propagation in ("shared", "rshared"):
            yield f"the shared propagation of {point.destination}"


def check_volume(name: str, local_options: Mapping[str, str]) -> None:
    """Check that a container with its own range of user ids (`userns=auto`) may use a volume.

    In a volume, files that the container's root user writes belong to the host's root user. That is safe only if no
    other user of the host can reach the volume's files.

    Raises:
        Rejected: INVALID if the volume belongs to a plugin, is a folder of the host, or is on a device or a share.
    """
    if PLUGIN in local_options:
        kind = "belongs to a plugin"
    elif {"bind", "rbind"} & set(local_options.get("o", "").split(",")):
        kind = "is a folder on the host; mount the folder with idmap instead"
    elif local_options.get("device") and local_options.get("type") != "tmpfs":
        kind = "is on a device or a share that may be mounted elsewhere too"
    else:
        return
    raise Rejected(Reason.INVALID, f"conflicting options: {OWN_RANGE} and the volume {name}, which {kind}")
