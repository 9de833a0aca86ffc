"""A snapshot of a build lends its directory to the layer that is made of it, so that no file is copied.

The layer's `diff` is a symbolic link to the snapshot's. When the snapshot is discarded, the two are exchanged in one
step, and the layer owns the files. Hard links would be simpler, but containers see their count: gzip and cron refuse
such files.
"""

import contextlib
import os

from engine.aggregates.values.ids import ChainID
from engine.drivers.linux import libc
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout, can_rename, hex_of
from engine.lib.files import is_link

EXACT_SIZE = "exact-size"
"""A file beside the snapshot's `diff` with the size of its files. It exists if they are exactly what the blob says."""
_BORROWER = "borrower"
"""A link beside the snapshot's `diff` to the layer, which need not exist."""


def lend(layout: DataRootLayout, snapshot: str, layer: ChainID, directory: str) -> bool:
    """Create `directory` with a link to the snapshot's files. The caller renames it to the layer. Raises OSError.

    Returns:
        False if the snapshot is already lent to another layer, because an overlay takes a directory only once.
        Also if builds or layers are on another disk, because the links are relative, and the files are moved later.
    """
    if any(map(is_link, (layout.builds, layout.layers))) or not can_rename(layout.builds, layout.layers):
        return False
    borrower_link = f"{layout.snapshot(snapshot)}/{_BORROWER}"
    target = f"../../layers/{hex_of(layer)}"
    with contextlib.suppress(FileExistsError):
        os.symlink(target, borrower_link)
    if os.readlink(borrower_link) != target:
        return False
    os.mkdir(directory, DIRECTORY_MODE)
    os.symlink(_link_to(snapshot), f"{directory}/diff")
    return True


def discard_snapshot(layout: DataRootLayout, snapshot: str) -> None:
    """Leave the files to the layer that has borrowed them, and discard the rest. Idempotent. Raises OSError."""
    directory = layout.snapshot(snapshot)
    with contextlib.suppress(FileNotFoundError):
        layer = os.path.basename(os.readlink(f"{directory}/{_BORROWER}"))
        borrowed = f"{layout.layers}/{layer}/diff"
        if is_link(borrowed) and os.readlink(borrowed) == _link_to(snapshot):
            if not can_rename(layout.builds, layout.layers):
                return  # One of them has moved to another disk since. The files stay here as long as the layer exists.
            libc.exchange(f"{directory}/diff", borrowed)
    layout.discard(directory)


def _link_to(snapshot: str) -> str:
    """Relative, because the data root may be moved, and is mounted elsewhere for a user namespace."""
    return f"../../builds/{snapshot}/diff"
