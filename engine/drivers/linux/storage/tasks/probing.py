"""Worker task: tests whether an overlay works."""

import os

from engine.drivers.linux.storage.tasks.fields import ProbeFields
from engine.drivers.linux.storage.tree.xattrs import OPAQUE_XATTR


def probe_overlay(fields: ProbeFields[str]) -> None:
    """Delete a lower file and mark a directory opaque, as containers do."""
    os.unlink(f"{fields['merged']}/hidden")
    os.setxattr(fields["upper"], OPAQUE_XATTR, b"y")
