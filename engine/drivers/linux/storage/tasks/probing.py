"""Worker task: tests whether an overlay works."""

from __future__ import annotations

import os
from typing import Any

from engine.drivers.linux.storage.tree.xattrs import OPAQUE_XATTR


def probe_overlay(fields: dict[str, Any]) -> None:
    """Write as containers do. fields: merged (an overlay with the lower file `hidden`), upper."""
    os.unlink(f"{fields['merged']}/hidden")
    os.setxattr(fields["upper"], OPAQUE_XATTR, b"y")
