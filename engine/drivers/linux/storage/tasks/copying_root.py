"""Worker tasks that copy whole trees: a container's root from its image (vfs), and the files of `import-docker`."""

from __future__ import annotations

import os
from typing import Any

from engine.drivers.linux import libc
from engine.drivers.linux.storage.tree.copying import Copy, copy_over, copy_tree


def copy_root(fields: dict[str, Any]) -> None:
    """fields: lowers (complete trees; the first one takes precedence), target (exists, empty). The copy is synced,
    because it also has the image's files, unlike an overlay's upper layer, and a power failure must not damage them."""
    first, *others = fields["lowers"]
    copy_tree(first, fields["target"])
    for other in others:
        copy_tree(other, fields["target"], missing=True)
    libc.syncfs(fields["target"])


def import_tree(fields: dict[str, Any]) -> None:
    """Copy a volume or a read-write layer with its whiteouts, and sync it. fields: source, target (exists)."""
    source, target = (os.open(fields[name], os.O_RDONLY | os.O_DIRECTORY) for name in ("source", "target"))
    copy_over(source, target, Copy(is_layer=True))
    libc.syncfs(fields["target"])
