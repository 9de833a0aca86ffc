"""Worker task: creates a container's root as a copy of its image (vfs)."""

from __future__ import annotations

from typing import Any

from engine.drivers.linux.storage import kernel
from engine.drivers.linux.storage.copying import copy_tree


def copy_root(fields: dict[str, Any]) -> None:
    """fields: lowers (complete trees; the first one takes precedence), target (exists, empty). The copy is synced,
    because it also has the image's files, unlike an overlay's upper layer, and a power failure must not damage them."""
    first, *others = fields["lowers"]
    copy_tree(first, fields["target"])
    for other in others:
        copy_tree(other, fields["target"], missing=True)
    kernel.syncfs(fields["target"])
