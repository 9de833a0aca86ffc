"""Computes with the normalized absolute paths of a backup, and with restic's patterns for them. Pure."""

import os
from collections.abc import Collection, Iterable
from itertools import takewhile

from engine.formats.project.inventory import folders_above


def is_within(path: str, outer: str) -> bool:
    return path == outer or path.startswith(f"{outer.rstrip('/')}/")


def innermost(path: str, folders: Collection[str]) -> str:
    """Return the deepest of the folders that is a path or has it, or ""."""
    return next((folder for folder in (path, *folders_above(path)) if folder in folders), "")


def outermost(paths: Iterable[str]) -> list[str]:
    """Return the paths that lie in none of the others, sorted."""
    unique = set(paths)
    return sorted(path for path in unique if unique.isdisjoint(folders_above(path)))


def moved(path: str, old: str, new: str) -> str:
    """Return where a path is after a folder above it has moved."""
    return os.path.normpath(os.path.join(new, os.path.relpath(path, old)))


def exclusions(skipped: Collection[str], wanted: Collection[str]) -> list[str]:
    """Return the patterns with which restic passes over some paths, except for the wanted paths inside them.

    restic does not enter an excluded folder, so the way to a wanted path is opened one level at a time: `/a/*`,
    `!/a/b`, `/a/b/*`, `!/a/b/wanted`. The last pattern that matches decides, so outer ones come first.
    """
    ways: set[str] = set()
    for path in wanted:
        above = list(takewhile(lambda folder: folder not in wanted, folders_above(path)))
        if outer := next((folder for folder in reversed(above) if folder in skipped), ""):
            ways.update((path, *above[: above.index(outer) + 1]))
    patterns = []
    for path in sorted({*skipped, *ways}):
        patterns.append(f"!{_escaped(path)}" if path in ways else _escaped(path))
        if path in ways and path not in wanted:
            patterns.append(f"{_escaped(path).rstrip('/')}/*")
    return patterns


def _escaped(path: str) -> str:
    return "".join(f"\\{character}" if character in "\\*?[" else character for character in path)
