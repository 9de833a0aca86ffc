"""The options of `RUN --mount` and `RUN --device`.

A mount is parsed twice, because all options except `from` may contain variables.
"""

from collections.abc import Callable

import msgspec

from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.lib.gocompat import regexp
from engine.lib.gocompat.strconv import boolean
from engine.lib.gocompat.text import csv_fields, quoted, suggestion
from engine.lib.gocompat.units import binary_bytes

MOUNT_TYPES = ("bind", "cache", "tmpfs", "secret", "ssh")
_SHARING = ("shared", "private", "locked")
_KEYS = (
    "type from source target readonly id sharing required size mode uid gid src dst destination ro rw readwrite env"
).split()
_ALIASES = {"src": "source", "dst": "target", "destination": "target", "ro": "readonly", "rw": "readwrite"}


class MountOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of one `--mount`, with their defaults.

    Attributes:
        stage: The value of `from`.
        size: The size of a tmpfs, in bytes.
        env: The name of the variable that gets a secret.
    """

    type: str = "bind"
    stage: str = ""
    source: str = ""
    target: str = ""
    is_readonly: bool = True
    size: int = 0
    id: str = ""
    sharing: str = ""
    is_required: bool = False
    env: str | None = None
    mode: int | None = None
    uid: int | None = None
    gid: int | None = None


def mounted_stage(text: str) -> str:
    """Return the value of `from`, which must be known before variables are. Raises DockerfileSyntaxError."""
    stage = ""
    for field in _fields(text):
        key, equals, value = field.partition("=")
        if equals and key.lower() == "from":
            if "$" in value[:-1]:
                raise DockerfileSyntaxError("'from' doesn't support variable expansion, define alias stage instead")
            stage = value
    return stage


def parse_mount(text: str, expand: Callable[[str], str]) -> MountOptions:
    """Parse one `--mount`, with its values passed through `expand`. Raises DockerfileSyntaxError."""
    reader = _Reader()
    for field in _fields(text):
        key, equals, value = field.partition("=")
        key = key.lower()
        reader.add(key, expand(value) if equals else None, field)
    return _validate(reader)


def _fields(text: str) -> tuple[str, ...]:
    try:
        return csv_fields(text)
    except ValueError as error:
        raise DockerfileSyntaxError(f"failed to parse csv mounts: {error}") from error


class _Reader:
    """The options so far: some are only allowed after a type."""

    def __init__(self) -> None:
        self.type = "bind"
        self.readonly: bool | None = None
        self.values: dict[str, str | int | bool] = {}

    def add(self, key: str, value: str | None, field: str) -> None:
        name = _ALIASES.get(key, key)
        if value is None:
            if name not in ("readonly", "readwrite", "required"):
                raise DockerfileSyntaxError(f"invalid field '{field}' must be a key=value pair")
            value = "true"
        if key not in _KEYS:
            raise DockerfileSyntaxError(f"unexpected key '{key}' in '{field}'" + suggestion(key, _KEYS))
        match name:
            case "type":
                self.type = _one_of(value, MOUNT_TYPES, "mount type")
            case "sharing":
                self.values["sharing"] = _one_of(value, _SHARING, "sharing value")
            case "readonly" | "readwrite":
                self.readonly = _boolean(key, value) == (name == "readonly")
            case "required":
                self._only_for(key, "secret", "ssh")
                self.values["is_required"] = _boolean(key, value)
            case "size":
                self._only_for(key, "tmpfs")
                self.values["size"] = _size(key, value)
            case "mode" | "uid" | "gid":
                self.values[name] = _number(name, value, 8 if name == "mode" else 10)
            case _:
                self.values["stage" if name == "from" else name] = value

    def _only_for(self, key: str, *types: str) -> None:
        if self.type not in types:
            raise DockerfileSyntaxError(f"unexpected key '{key}' for mount type '{self.type}'")


def _validate(reader: _Reader) -> MountOptions:
    kind = reader.type
    readonly = kind not in ("cache", "tmpfs") if reader.readonly is None else reader.readonly
    mount = msgspec.convert({**reader.values, "type": kind, "is_readonly": readonly}, MountOptions)
    if kind in ("bind", "tmpfs"):
        for name in ("mode", "uid", "gid"):
            if getattr(mount, name) is not None:
                raise DockerfileSyntaxError(f"{name} not allowed for {quoted(kind)} type mounts")
    if kind == "secret":
        if mount.stage:
            raise DockerfileSyntaxError("secret mount should not have a from")
        if mount.sharing:
            raise DockerfileSyntaxError("secret mount should not define sharing")
        if not (mount.source or mount.target or mount.id):
            raise DockerfileSyntaxError("invalid secret mount. one of source, target required")
        if mount.source and mount.id:
            raise DockerfileSyntaxError("both source and id can't be set")
    if mount.sharing and kind != "cache":
        raise DockerfileSyntaxError(f"invalid cache sharing set for {kind} mount")
    return mount


def _one_of(value: str, options: tuple[str, ...], description: str) -> str:
    if value.lower() not in options:
        raise DockerfileSyntaxError(f"unsupported {description} {quoted(value)}" + suggestion(value, options))
    return value.lower()


def _boolean(key: str, value: str) -> bool:
    try:
        return boolean(value)
    except ValueError:
        raise DockerfileSyntaxError(f"invalid value for {key}: {value}") from None


def _size(key: str, value: str) -> int:
    try:
        return binary_bytes(value)
    except ValueError:
        raise DockerfileSyntaxError(f"invalid value for {key}: {value}") from None


def _number(name: str, value: str, base: int) -> int:
    """Return an unsigned 32-bit number."""
    digits = "[0-7]{1,20}" if base == 8 else "[0-9]{1,20}"
    if not regexp.fullmatch(digits, value) or int(value, base) >= 1 << 32:
        raise DockerfileSyntaxError(f"invalid value {value} for {name}")
    return int(value, base)


class DeviceOptions(msgspec.Struct, frozen=True, kw_only=True):
    """`RUN --device=vendor.com/class=name,required`."""

    name: str = ""
    is_required: bool = False


def parse_device(text: str) -> DeviceOptions:
    """Parse one `--device`. Raises DockerfileSyntaxError."""
    try:
        fields = csv_fields(text)
    except ValueError as error:
        raise DockerfileSyntaxError(f"failed to parse csv devices: {error}") from error
    name = ""
    required = False
    for field in fields:
        key, equals, value = field.partition("=")
        key = key.lower()
        if key == "required":
            required = _boolean(key, value) if equals else True
        elif key == "name" and equals:
            if name:
                raise DockerfileSyntaxError(f"device name already set to {name}")
            name = value
        elif not name:
            name = field
        elif not equals:
            raise DockerfileSyntaxError(f"invalid field '{field}' must be a key=value pair")
        else:
            raise DockerfileSyntaxError(f"unexpected key '{key}' in '{field}'" + suggestion(key, ("name", "required")))
    return DeviceOptions(name=name, is_required=required)
