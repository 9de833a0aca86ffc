"""The registry options for a service's image. They are not in services.py, which only a manager imports."""

from __future__ import annotations

import msgspec

from engine.drivers.interfaces.registry import Credentials


class RegistryOptions(msgspec.Struct, frozen=True, kw_only=True):
    """How the image of a service is resolved and pulled.

    Attributes:
        pin_digest: Add the digest that the image's tag has now, for clients that do not do it themselves.
    """

    credentials: Credentials | None = None
    pin_digest: bool = False
