"""Finds files by a pattern. It is apart from files.py, so that workers need not load pathlib."""

from pathlib import Path

from engine.lib.files import is_directory, names_in


def matching(folder: Path, pattern: str) -> list[Path]:
    """Return the sorted paths below a folder that match a pattern with at most one `*` in each name.

    Raises:
        OSError: A folder cannot be listed. `Path.glob` would take it for an empty one.
    """
    paths = [folder]
    for part in pattern.split("/"):
        parents = filter(is_directory, paths)
        paths = [parent / name for parent in parents for name in names_in(parent) if _matches(name, part)]
    return paths


def _matches(name: str, pattern: str) -> bool:
    prefix, star, suffix = pattern.partition("*")
    if not star:
        return name == pattern
    return name.startswith(prefix) and name.removeprefix(prefix).endswith(suffix)
