"""Slash-separated paths, as in Go's package `path`."""

import posixpath


def clean(path: str) -> str:
    """Return the shortest equal path; `.` for an empty one. POSIX keeps `//a`, Go does not."""
    cleaned = posixpath.normpath(path) if path else "."
    return "/" + cleaned.lstrip("/") if cleaned.startswith("//") else cleaned


def join(*parts: str) -> str:
    """Join all parts, including absolute ones; "" if all are empty."""
    joined = "/".join(part for part in parts if part)
    return clean(joined) if joined else ""
