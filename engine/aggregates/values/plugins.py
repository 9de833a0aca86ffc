"""The configuration of a managed plugin (its `config.json`), the privileges that it asks for, and its settings. Pure.

Source: moby api/types/plugin, daemon/pkg/plugin/backend_linux.go (computePrivileges), v2/settable.go.
"""

from collections.abc import Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import json_matching, regexp

CONFIG_MEDIA_TYPE = "application/vnd.docker.plugin.v1+json"
CONFIG_BYTES_MAX = 1 << 16
_SOCKET = regexp.compile(r"\w[\w.-]{0,63}")
_TYPE = regexp.compile(r"[\w.-]+\.([\w-]+)/[\w.]+")


class _Part(msgspec.Struct, frozen=True, rename="pascal"):
    pass


class Setting(_Part, frozen=True):
    """A named item in a plugin's configuration, such as an environment variable.

    `settable` lists the item's fields that `docker plugin set` may change.
    """

    name: str = ""
    description: str = ""
    settable: tuple[str, ...] = ()


class Variable(Setting, frozen=True):
    value: str | None = None


class Arguments(Setting, frozen=True):
    value: tuple[str, ...] = ()


class Device(Setting, frozen=True):
    path: str | None = None


class Mount(Setting, frozen=True):
    source: str | None = None
    destination: str = ""
    type: str = ""
    options: tuple[str, ...] = ()


class Interface(_Part, frozen=True):
    """What a plugin implements (`docker.volumedriver/1.0`), and the name of its socket in /run/docker/plugins."""

    socket: str = ""
    types: tuple[str, ...] = ()
    protocol_scheme: str = ""


class Linux(_Part, frozen=True):
    allow_all_devices: bool = False
    capabilities: tuple[str, ...] = ()
    devices: tuple[Device, ...] = ()


class Network(_Part, frozen=True):
    type: str = ""


class User(msgspec.Struct, frozen=True, rename="upper", omit_defaults=True):
    uid: int = 0
    gid: int = 0


class RootFS(msgspec.Struct, frozen=True):
    type: str = "layers"
    diff_ids: tuple[str, ...] = ()


class PluginConfig(_Part, frozen=True):
    description: str = ""
    documentation: str = ""
    interface: Interface = Interface()
    entrypoint: tuple[str, ...] = ()
    work_dir: str = ""
    user: User = User()
    network: Network = Network()
    linux: Linux = Linux()
    ipc_host: bool = False
    pid_host: bool = False
    propagated_mount: str = ""
    mounts: tuple[Mount, ...] = ()
    env: tuple[Variable, ...] = ()
    args: Arguments = Arguments()
    rootfs: RootFS = msgspec.field(default=RootFS(), name="rootfs")

    @property
    def kinds(self) -> frozenset[str]:
        """The kinds of plugin that it implements: `volumedriver` for `docker.volumedriver/1.0`."""
        return frozenset(
            match[1].lower() for interface_type in self.interface.types if (match := _TYPE.fullmatch(interface_type))
        )

    @property
    def variables(self) -> tuple[str, ...]:
        return tuple(f"{variable.name}={variable.value}" for variable in self.env if variable.value is not None)


class Privilege(_Part, frozen=True):
    name: str = ""
    description: str = ""
    value: tuple[str, ...] = ()


def parse_config(body: bytes) -> PluginConfig:
    """Parse a plugin's `config.json`. Raises Rejected(INVALID)."""
    if len(body) > CONFIG_BYTES_MAX or b"\\u0000" in body:
        raise Rejected(Reason.INVALID, "invalid config json: too long, or with a zero byte")
    try:
        config = json_matching.decode(body, PluginConfig)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise Rejected(Reason.INVALID, f"invalid config json: {error}") from error
    if config.interface.socket and not _SOCKET.fullmatch(config.interface.socket):
        raise Rejected(Reason.INVALID, "invalid config json: the socket must be a plain file name")
    if not all(0 <= number < 1 << 31 for number in (config.user.uid, config.user.gid)):
        raise Rejected(Reason.INVALID, "invalid config json: the user is out of range")
    return config


def privileges(config: PluginConfig) -> Iterator[Privilege]:
    """Yield the privileges that a user has to grant before the plugin is installed."""
    if config.network.type not in ("", "null", "bridge"):
        yield Privilege("network", "permissions to access a network", (config.network.type,))
    for kind, shared in (("ipc", config.ipc_host), ("pid", config.pid_host)):
        if shared:
            yield Privilege(f"host {kind} namespace", f"allow access to host {kind} namespace", ("true",))
    for mount in config.mounts:
        if mount.source is not None:
            yield Privilege("mount", "host path to mount", (mount.source,))
    for device in config.linux.devices:
        if device.path is not None:
            yield Privilege("device", "host device to access", (device.path,))
    if config.linux.allow_all_devices:
        yield Privilege("allow-all-devices", "allow 'rwm' access to all devices", ("true",))
    if config.linux.capabilities:
        yield Privilege("capabilities", "list of additional capabilities required", config.linux.capabilities)


def check_granted(config: PluginConfig, granted: Iterable[Privilege]) -> None:
    """Raise Rejected(INVALID) unless the user has granted exactly the privileges that a plugin requires."""

    def comparable(items: Iterable[Privilege]) -> list[tuple[str, list[str]]]:
        return sorted((privilege.name, sorted(privilege.value)) for privilege in items)

    if comparable(privileges(config)) != comparable(granted):
        raise Rejected(Reason.INVALID, "incorrect privileges")


def parse_settings(config: PluginConfig, assignments: Iterable[str]) -> dict[str, str]:
    """Parse the arguments of `docker plugin set`, and return the new values by the name of the setting.

    Each argument has the form `NAME[.FIELD]=VALUE`. Raises Rejected(INVALID) if the plugin has no such setting, or does
    not allow changing it.
    """
    parts: tuple[Setting, ...] = (config.args, *config.linux.devices, *config.mounts, *config.env)
    settings = {setting.name: setting for setting in parts if setting.name}
    values = {}
    for key, _, value in (assignment.partition("=") for assignment in assignments):
        name, _, field = (key, "", "") if key in settings or "." not in key else key.rpartition(".")
        if name not in settings:
            raise Rejected(Reason.INVALID, f'setting "{name}" not found in the plugin configuration')
        if field not in ("", _field(settings[name])) or not _is_settable(settings[name]):
            raise Rejected(Reason.INVALID, f'"{key}" is not settable')
        values[name] = value
    return values


def with_settings(config: PluginConfig, values: Mapping[str, str]) -> PluginConfig:
    """Return a plugin's configuration with the user's settings applied.

    A value is ignored if its setting is missing or cannot be changed, as may happen after an upgrade of the plugin.
    """

    def is_set(part: Setting) -> bool:
        return part.name in values and _is_settable(part)

    devices = tuple(
        replace(setting, path=values[setting.name]) if is_set(setting) else setting for setting in config.linux.devices
    )
    return replace(
        config,
        env=tuple(
            replace(setting, value=values[setting.name]) if is_set(setting) else setting for setting in config.env
        ),
        mounts=tuple(
            replace(setting, source=values[setting.name]) if is_set(setting) else setting for setting in config.mounts
        ),
        linux=replace(config.linux, devices=devices),
        args=replace(config.args, value=tuple(values[config.args.name].split()))
        if is_set(config.args)
        else config.args,
    )


def with_settable(config: PluginConfig, names: Iterable[str]) -> PluginConfig:
    """Return a plugin's configuration in which the environment variables in `names` may be changed.

    Variables that the configuration does not declare are added.
    """
    variables = {variable.name: variable for variable in config.env}
    variables |= {name: replace(variables.get(name, Variable(name)), settable=("value",)) for name in names}
    return replace(config, env=tuple(variables.values()))


def _field(part: Setting) -> str:
    return "source" if isinstance(part, Mount) else "path" if isinstance(part, Device) else "value"


def _is_settable(part: Setting) -> bool:
    return _field(part) in part.settable
