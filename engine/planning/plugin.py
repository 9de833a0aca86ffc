"""What clients ask of managed plugins, and the names of plugins. Pure."""

import msgspec

from engine.aggregates.values.image.reference import Reference, parse
from engine.aggregates.values.plugins import Privilege
from engine.drivers.interfaces.registry import Credentials
from engine.lib.errors import Reason, Rejected


class PluginPull(msgspec.Struct, frozen=True, kw_only=True):
    """A request to install a plugin under a local `name`, or with `upgrade` to replace the plugin of that name."""

    remote: Reference
    credentials: Credentials | None
    name: str = ""
    granted: tuple[Privilege, ...] = ()
    upgrade: bool = False


def plugin_name(text: str) -> str:
    """Return `vieux/sshfs:latest` for `vieux/sshfs`. Raises Rejected(INVALID)."""
    reference = parse(text)
    if reference.digest:
        raise Rejected(Reason.INVALID, "canonical references are not permitted")
    return reference.with_default_tag().familiar
