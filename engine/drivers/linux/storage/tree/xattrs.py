"""The extended attributes that belong to the overlay, the engine or the host. Standard library only, for workers.

Only the host's root may use `trusted.`. In a user namespace, overlays are mounted with `userxattr` and use `user.`.
"""

import errno
import os

_PROC_USER_INIT_INO = 0xEFFFFFFD
UNPRIVILEGED = os.path.exists("/proc/self/ns/user") and os.stat("/proc/self/ns/user").st_ino != _PROC_USER_INIT_INO
"""Whether the process is in another user namespace than the initial one, as in the supervisor's kernel.py."""
_SPACE = b"user." if UNPRIVILEGED else b"trusted."
OVERLAY_PREFIX = _SPACE + b"overlay."
OPAQUE_XATTR = OVERLAY_PREFIX + b"opaque"
REDIRECT_XATTR = OVERLAY_PREFIX + b"redirect"
METACOPY_XATTR = OVERLAY_PREFIX + b"metacopy"
DIGEST_XATTR = _SPACE + b"ishmael.sha256"
"""The SHA-256 of a file that a client sent, stored when it was received. It is used only for a snapshot received
as a whole, because a copy elsewhere may have changed."""
_PRIVATE = (OVERLAY_PREFIX, _SPACE + b"ishmael.", b"security.selinux")
NFS4_ACL_XATTR = "system.nfs4_acl"
"""Every file on NFSv4 has one, if only to repeat its mode. It cannot be removed, and a local disk cannot hold it."""
_NFS4_ACLS = (b"system.nfs4_acl", b"system.nfs4_dacl", b"system.nfs4_sacl")
_SAVED_ACL_XATTR = os.fsdecode(_SPACE + b"ishmael.nfs4_acl")
"""The name under which a snapshot has the NFSv4 ACL of its original."""


def is_private(name: str | bytes) -> bool:
    """Whether an attribute is no part of a file's content: it is not copied, exported or accepted from outside."""
    return os.fsencode(name).startswith(_PRIVATE) or os.fsencode(name) in _NFS4_ACLS


def is_data(name: str | bytes) -> bool:
    """Whether a snapshot keeps an attribute. That includes the overlay's: a volume can hold another engine's layers."""
    return not is_private(name) or os.fsencode(name).startswith(OVERLAY_PREFIX)


def list_xattrs(file: str | int, *, follow: bool = True) -> list[str]:
    """Return the names of a file's attributes. On a file system that does not support them, it has none."""
    try:
        return os.listxattr(file, follow_symlinks=follow)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return []


def save_nfs4_acl(original: str, copy: str) -> None:
    """Record a file's NFSv4 ACL, if it has one, on its copy in a snapshot."""
    if NFS4_ACL_XATTR in list_xattrs(original):
        try:
            os.setxattr(copy, _SAVED_ACL_XATTR, os.getxattr(original, NFS4_ACL_XATTR))
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EPERM):  # A special file cannot have a `user.` attribute.
                raise


def nfs4_acl_to_restore(copy: str, present: str) -> bytes | None:
    """Return the NFSv4 ACL that a snapshot has recorded, if the present file has another one."""
    if _SAVED_ACL_XATTR not in list_xattrs(copy) or NFS4_ACL_XATTR not in list_xattrs(present):
        return None
    saved = os.getxattr(copy, _SAVED_ACL_XATTR)
    return None if saved == os.getxattr(present, NFS4_ACL_XATTR) else saved
