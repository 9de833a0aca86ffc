"""Worker task: tests whether the kernel can mount an overlay in a directory."""

from __future__ import annotations

import os
from typing import Any

from engine.drivers.linux.storage import kernel
from engine.drivers.linux.storage.xattrs import OPAQUE_XATTR


def probe_overlay(fields: dict[str, Any]) -> str:
    """Return "", or the reason why it does not work. fields: directory (exists, empty). The test mounts and writes as
    containers do, in this process's own mount namespace."""
    lower, upper, work, merged = (f"{fields['directory']}/{name}" for name in ("lower", "upper", "work", "merged"))
    try:
        for path in (lower, upper, work, merged):
            os.mkdir(path)
        os.close(os.open(f"{lower}/hidden", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
        kernel.unshare(kernel.CLONE_NEWNS)
        kernel.mount("", "/", "", kernel.MS_REC | kernel.MS_PRIVATE)
        kernel.mount_overlay(merged, (lower,), upper, work, volatile=False)
        os.unlink(f"{merged}/hidden")
        os.setxattr(upper, OPAQUE_XATTR, b"y")
    except OSError as error:
        return (error.strerror or str(error)).lower()
    return ""
