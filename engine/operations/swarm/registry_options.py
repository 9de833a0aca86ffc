"""The registry options for a service's image. They are not in services.py, which only a manager imports."""

import msgspec

from engine.drivers.interfaces.registry import Credentials


class RegistryOptions(msgspec.Struct, frozen=True, kw_only=True):
    """How the image of a service is resolved and pulled.

    Attributes:
        pin_digest: Ask the registry for the tag's current digest, and add that to the image name. This is for clients
            that do not do it themselves.
    """

    credentials: Credentials | None = None
    pin_digest: bool = False
