"""Keeps the options that networks and endpoints pass to plugins out of the log. Pure.

Docker's own options are public, because the engine plans with them. For any other, the log has a placeholder, and the
complete options are stored beside it, encrypted.
"""

from engine.aggregates.values.encrypted import PLACEHOLDER
from engine.aggregates.values.volume.secrets import Options

PUBLIC_PREFIX = "com.docker.network."
PUBLIC_OPTIONS = frozenset({"parent", "macvlan_mode", "ipvlan_mode", "ipvlan_flag", "encrypted"})


def masked(options: Options) -> Options:
    """Return the driver options of a network or an endpoint, with possibly secret values replaced by a placeholder.

    Empty values and Docker's own options, such as `parent` and `com.docker.network.*`, are kept.
    """
    return {
        name: value if not value or name in PUBLIC_OPTIONS or name.startswith(PUBLIC_PREFIX) else PLACEHOLDER
        for name, value in options.items()
    }


def unmasked(options: Options, complete: Options) -> Options:
    """Restore the secret values in driver options: each placeholder is replaced by the value from `complete`."""
    return {name: complete.get(name, value) if value == PLACEHOLDER else value for name, value in options.items()}
