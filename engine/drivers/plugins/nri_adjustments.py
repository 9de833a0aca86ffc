"""Combines what several NRI plugins ask for one container. Pure.

Source: containerd/nri pkg/adaptation/result.go; moby daemon/internal/nri for what is supported.
"""

from engine.aggregates.values.container.config import Mount
from engine.drivers.interfaces.nri import Adjustment, NriContainer
from engine.lib.errors import DriverError
from engine.lib.rpc.messages import encode
from engine.lib.rpc.proto import nri_pb2 as pb
from engine.lib.rpc.ttrpc import read

STATES = {"created": 1, "paused": 2, "restarting": 2, "running": 3}
STOPPED = 4
MOUNTS, ENV = 2, 6
"""Values of `OwnedField.field`."""


def described(container: NriContainer) -> tuple[pb.Pod, pb.Container]:
    """As with dockerd, each container is in a pod of its own."""
    pod = pb.Pod(id=container.container_id, name=container.name and f"/{container.name}")
    return pod, pb.Container(
        id=pod.id,
        pod=pod.id,
        name=pod.name,
        state=STATES.get(container.status, STOPPED),
        labels=container.labels,
        annotations=container.annotations,
        args=container.args,
        env=container.env,
        pid=container.pid,
        linux=b"",
    )


class Adjustments:
    """A key with a leading `-` is removed. Only after that may a plugin set what an earlier one has set."""

    def __init__(self, container: NriContainer) -> None:
        self._pod, self._original = described(container)
        self._env = {entry.partition("=")[0]: entry for entry in container.env}
        self._variables: list[pb.Variable] = []
        self._mounts: dict[str, pb.Mount] = {}
        self._owners: dict[int, dict[str, str]] = {ENV: {}, MOUNTS: {}}
        self._plugins: list[pb.Plugin] = []

    def request(self) -> pb.Create:
        """Return the request for the next plugin.

        The next plugin sees the changes of the earlier ones.
        """
        request = pb.Create(pod=self._pod, container=self._original)
        request.container.env[:] = self._env.values()
        request.container.mounts.extend(self._mounts.values())
        return request

    def add(self, plugin: pb.Plugin, answer: pb.Created) -> None:
        """Add a plugin's adjustments. Raises DriverError if they are unsupported, or conflict with earlier ones."""
        adjustment = _supported(answer)
        self._plugins.append(plugin)
        self._variables += adjustment.env
        for variable in adjustment.env:
            if self._claim(ENV, variable.key, plugin):
                self._env[variable.key] = f"{variable.key}={variable.value}"
            else:
                self._env.pop(variable.key[1:], None)
        for mount in adjustment.mounts:
            if self._claim(MOUNTS, mount.destination, plugin):
                self._mounts[mount.destination] = mount
            elif self._mounts.pop(mount.destination[1:], None) is None:
                raise DriverError("adjust", "only the mounts of other plugins can be removed")

    def validation(self) -> pb.Validate:
        fields = (pb.OwnedField(field=field, keys=pb.KeyOwners(plugins=keys)) for field, keys in self._owners.items())
        return pb.Validate(
            pod=self._pod,
            container=self._original,
            adjustment=pb.Adjustment(env=tuple(self._variables), mounts=tuple(self._mounts.values())),
            owners=pb.Owners(containers={self._pod.id: pb.FieldOwners(fields=tuple(fields))}),
            plugins=tuple(self._plugins),
        )

    def result(self) -> Adjustment:
        mounts = (
            Mount(type=mount.type, source=mount.source, target=mount.destination, read_only=bool(mount.options))
            for mount in self._mounts.values()
        )
        return Adjustment(env=tuple(self._env.values()), mounts=tuple(mounts))

    def _claim(self, field: int, key: str, plugin: pb.Plugin) -> bool:
        """Return whether the key is set, not removed."""
        owners = self._owners[field]
        name = f"{plugin.index}-{plugin.name}"
        if key.startswith("-"):
            owners.pop(key[1:], None)
            return False
        if owners.setdefault(key, name) != name:
            raise DriverError("adjust", f"{owners[key]} has set {key} already")
        return True


def _supported(answer: pb.Created) -> pb.Adjustment:
    adjustment = answer.adjustment
    linux = read(adjustment.linux, pb.Linux)
    resources = linux.resources
    others = {
        "annotations": adjustment.annotations,
        "hooks": adjustment.hooks,
        "linux": encode(linux) != adjustment.linux,
        "linux.resources.memory": resources.memory,
        "linux.resources.cpu": resources.cpu,
        "rlimits": adjustment.rlimits,
        "CDI": adjustment.devices,
        "args": adjustment.args,
        "updates": answer.updates,
        "evictions": answer.evictions,
        "mount options other than ro": any(set(mount.options) - {"ro", "readonly"} for mount in adjustment.mounts),
    }
    if unsupported := [name for name, value in others.items() if value]:
        raise DriverError("adjust", f"unsupported container adjustments: {','.join(unsupported)}")
    if any(not item.key or "=" in item.key or "\0" in item.key + item.value for item in adjustment.env):
        raise DriverError("adjust", "invalid environment variable")
    if any("\0" in item.source + item.destination for item in adjustment.mounts):
        raise DriverError("adjust", "invalid mount")
    return adjustment
