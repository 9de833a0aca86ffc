"""Keeps secret options of volumes, such as `o=username=u,password=p`, out of the event log. Pure.

An option counts as secret unless it is empty, is in `PUBLIC_OPTIONS`, or describes a plain bind mount (`is_bind`). The
log has a placeholder for a secret value, so that validation can still see that the option is set. The complete options
are stored beside it, encrypted.
"""

from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.container.config import Mount
from engine.aggregates.values.encrypted import PLACEHOLDER
from engine.aggregates.values.volume.drivers import PLUGIN

Options = Mapping[str, str]

PUBLIC_OPTIONS = frozenset({"type", "size", PLUGIN})
"""The options that are not secret. `device` is secret, because the address of a share can contain a password."""


class VolumeSecrets(msgspec.Struct, frozen=True):
    """The complete `options` and `mount_options` of a volume, including secret values. They are stored encrypted."""

    options: Options
    mount_options: Options | None


def is_bind(options: Options) -> bool:
    """Return whether a volume's options just bind-mount a host folder, as in `o=bind` with `device=/srv/data`.

    `o` must consist of simple flags, without values such as `password=p`. Such options need not be kept secret: the
    path is as public as that of any bind mount.
    """
    flags = options.get("o", "").split(",")
    is_plain = all(map(str.isalpha, flags)) and options.get("device", "").startswith("/")
    return is_plain and ("bind" in flags or "rbind" in flags)


def masked(options: Options) -> Options:
    """Return a volume's driver options with each possibly secret value replaced by the placeholder `<sealed>`."""
    public = PUBLIC_OPTIONS | {"o", "device"} if is_bind(options) else PUBLIC_OPTIONS
    return {name: value if not value or name in public else PLACEHOLDER for name, value in options.items()}


def split_mounts(mounts: Sequence[Mount]) -> tuple[tuple[Mount, ...], dict[int, Options]]:
    """Separate the secret volume driver options from a list of mounts.

    The first result is the mounts with placeholders instead of secret values. The second maps the index of each changed
    mount to its complete options.
    """
    secrets = {index: options for index, options in enumerate(map(_options_of, mounts)) if masked(options) != options}
    return _with_options(mounts, {index: masked(options) for index, options in secrets.items()}), secrets


def joined_mounts(mounts: Sequence[Mount], secrets: bytes) -> tuple[Mount, ...]:
    """Put the secret volume driver options back into a list of mounts that has placeholders for them.

    `secrets` is a JSON object that maps the index of a mount to its complete options, as `split_mounts` returns them.
    """
    return _with_options(mounts, msgspec.json.decode(secrets, type=dict[int, Options]))


def _options_of(mount: Mount) -> Options:
    driver = mount.volume_options.driver_config if mount.volume_options is not None else None
    return (driver.options if driver is not None else None) or {}


def _with_options(mounts: Sequence[Mount], options_by_index: Mapping[int, Options]) -> tuple[Mount, ...]:
    changed = list(mounts)
    for index, options in options_by_index.items():
        volume = changed[index].volume_options
        assert volume is not None, "only these have options"
        assert volume.driver_config is not None, "only these have options"
        driver = replace(volume.driver_config, options=options)
        changed[index] = replace(changed[index], volume_options=replace(volume, driver_config=driver))
    return tuple(changed)
