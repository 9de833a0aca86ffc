"""The SELinux labels of a container. Pure.

A label is `user:role:type:level`. The type separates containers from the host. The level has two categories that no
other container has, which separates containers from each other. Source: moby daemon/create.go (generateSecurityOpt),
opencontainers/selinux (InitLabels).
"""

from collections.abc import Collection, Sequence

import msgspec

from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.container.security import security_options
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

CATEGORIES = 1024
_PARTS = ("user", "role", "type", "level")
_OPTION = regexp.compile(r"(?:user|role|type|filetype):[\w.-]{1,255}|level:[\w.,:-]{1,1000}")
"""Labels become options of mounts, so they must have no quotes."""


class SecurityLabels(msgspec.Struct, frozen=True, kw_only=True):
    """The SELinux labels of a container.

    `process` labels its processes, and is "" if SELinux does not confine them. `mount` labels its files.
    """

    process: str
    mount: str

    @property
    def level(self) -> str:
        return _parts(self.mount)["level"]

    @property
    def shared(self) -> str:
        """The label of files that every container may use."""
        return _changed(self.mount, {"level": "s0"})


def implies_no_label(host: HostConfig) -> bool:
    """Return whether a container gets the SELinux option `label=disable` without having asked for it.

    That is the case if it has no `label` option, and is privileged or shares the host's PID or IPC namespace.
    """
    return not security_options(host, "label") and (host.privileged or "host" in (host.pid_mode, host.ipc_mode))


def labels_of(
    host: HostConfig, defaults: SecurityLabels, level: str, namespace_owners: Sequence[SecurityLabels | None]
) -> SecurityLabels | None:
    """Return the SELinux labels of a new container, or None if it gets none.

    Args:
        host: The container's host configuration, for its security options.
        defaults: The labels that the host's SELinux policy prescribes for containers.
        level: An SELinux level that no other container has, such as `s0:c12,c345`.
        namespace_owners: The labels of the containers whose PID or IPC namespace it shares.

    Raises:
        Rejected: INVALID for a malformed option, or owners with different labels.
    """
    options = ["disable"] if implies_no_label(host) else security_options(host, "label")
    if not options and namespace_owners:
        if len(set(namespace_owners)) > 1:
            raise Rejected(Reason.INVALID, "--ipc and --pid containers SELinux labels aren't the same")
        return namespace_owners[0]
    process = {"level": level} | dict(_pair(option) for option in options if option != "disable")
    sources = {"user": "user", "type": "filetype", "level": "level"}
    mount = {part: process[source] for part, source in sources.items() if source in process}
    return SecurityLabels(
        process="" if "disable" in options else _changed(defaults.process, process),
        mount=_changed(defaults.mount, mount),
    )


def unused_level(container_id: str, used: Collection[str]) -> str:
    """Return an SELinux level that is not in `used`, such as `s0:c12,c345`.

    The search begins at a pair of categories that is derived from the container's id. Containers that are created at
    the same time therefore rarely choose the same level.
    """
    start = int(container_id[:8], 16)
    for number in range(start, start + CATEGORIES**2):
        low, high = sorted(divmod(number % CATEGORIES**2, CATEGORIES))
        if low != high and (level := f"s0:c{low},c{high}") not in used:
            return level
    raise Rejected(Reason.CONFLICT, "all SELinux levels are in use")


def _pair(option: str) -> tuple[str, str]:
    if not _OPTION.fullmatch(option):
        valid = "'disable' or 'user, role, level, type, filetype' followed by ':' and a value"
        raise Rejected(Reason.INVALID, f'bad label option "{option}", valid options {valid}')
    name, _, value = option.partition(":")
    return name, value


def _parts(label: str) -> dict[str, str]:
    return dict(zip(_PARTS, label.split(":", 3), strict=True))


def _changed(label: str, changes: dict[str, str]) -> str:
    return ":".join(changes.get(name, value) for name, value in _parts(label).items())
