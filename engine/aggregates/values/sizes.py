"""Limits on the names and settings of a new object, which the engine keeps in memory for as long as it exists.

They apply only when an object is created or renamed. An existing one is imported, restored and started at any size.
"""

from collections.abc import Iterable, Mapping

from engine.lib.errors import Reason, Rejected

TEXTS_BYTES_MAX = 1 << 20
"""The limit for an object's labels, and for each similar setting, such as its annotations or its extra hosts."""
NAME_BYTES_MAX = 1024
"""Kubernetes joins the names of a container, its pod and its namespace, which can take over 400 bytes."""


def check_texts(subject: str, texts: Mapping[str, str] | Iterable[str]) -> None:
    """Raise Rejected(INVALID) if the keys and values of a setting, or its items, are too large together.

    The message begins with `subject`, such as "the labels are".
    """
    parts = (*texts, *texts.values()) if isinstance(texts, Mapping) else texts
    size = sum(len(part.encode()) for part in parts)
    if size > TEXTS_BYTES_MAX:
        raise Rejected(Reason.INVALID, f"{subject} too large: {size} bytes, and the limit is {TEXTS_BYTES_MAX} (1 MiB)")


def check_name_length(kind: str, name: str) -> None:
    """Raise Rejected(INVALID) if a new name is too long."""
    size = len(name.encode())
    if size > NAME_BYTES_MAX:
        raise Rejected(Reason.INVALID, f"{kind} name too long: {size} bytes, and the limit is {NAME_BYTES_MAX}")
