"""Decides whether the /etc/resolv.conf of a running container is rewritten. Pure.

The container may edit the file, so the engine keeps the digest of what it has generated in a second file, as moby does.
"""

import hashlib

import msgspec

DIGEST_FILE = "resolv.conf.hash"


class Rewrite(msgspec.Struct, frozen=True, kw_only=True):
    """The plan for a container whose resolv.conf was generated from outdated settings.

    Attributes:
        is_edited: Somebody else has changed the file, or that cannot be ruled out. The file then stays as it is.
        interim_digests: What to write to DIGEST_FILE before the rewrite. With it, neither the old nor the new
            resolv.conf counts as edited. It differs from the final content of DIGEST_FILE, so that a rewrite which a
            crash interrupts is planned again.
    """

    is_edited: bool
    interim_digests: str


def digest_line(text: str) -> str:
    """Return the SHA-256 of a generated resolv.conf, as the line that is stored in DIGEST_FILE to detect edits."""
    return f"sha256:{hashlib.sha256(text.encode(errors='surrogateescape')).hexdigest()}\n"


def plan_rewrite(current: str, digests: str, wanted: str) -> Rewrite | None:
    """Plan the rewrite of a container's resolv.conf; None if the engine has generated the wanted text already.

    Args:
        current: The content of the container's file.
        digests: The content of DIGEST_FILE.
        wanted: The text that a start would write now.
    """
    if digests == digest_line(wanted):
        return None
    if digest_line(current) not in digests:
        return Rewrite(is_edited=True, interim_digests=digests)
    return Rewrite(is_edited=False, interim_digests=digest_line(current) + digest_line(wanted))
