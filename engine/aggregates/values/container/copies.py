"""Files that a client has copied into a Compose service's container before its first start.

Compose delivers secrets from `environment` and configs with `content` that way. They are not in the request that
creates the container, so a rollback needs them besides it.
"""

from __future__ import annotations

import msgspec

RECORDED_BYTES_MAX = 512 << 10
"""For all copies into one container."""


class Copy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One request `PUT /containers/{id}/archive`. It enters the log only encrypted.

    Attributes:
        path: The directory in the container, as `os.fsencode` returns it.
        archive: The body, which the engine's process never parses.
    """

    path: bytes
    archive: bytes
    no_overwrite_dir_non_dir: bool = False
    copy_uid_gid: bool = False
