"""Compares a build step with an earlier one, for the output of a build and for `replay why-rebuilt`. Pure."""

from collections.abc import Iterable, Mapping, Sequence

from engine.aggregates.builder.build import ChangedFiles
from engine.lib.gocompat.path_match import PatternError, name_matches

NETWORK = "network "
"""Begins the last of `Step.inputs` if the build has a network mode."""
_NAMES_SHOWN = 5


def instruction_of(name: str) -> str:
    """Return a step's name without `[stage 2/5] `, which changes with other steps."""
    place, separator, instruction = name.partition("] ")
    return instruction if separator and place.startswith("[") else name


def differing_settings(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the names of the entries that differ between two `Step.settings`, or that only one of them has."""
    return [name for name in {**before, **now} if before.get(name) != now.get(name)]


def changed_settings(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Name the entries of two `Step.settings` that differ; "" if none does, or if a step has none."""
    names = differing_settings(before, now) if before and now else []
    return f"{', '.join(names)} {'has' if len(names) == 1 else 'have'} changed" if names else ""


def changed_below(paths: Iterable[str], changed: Sequence[ChangedFiles]) -> list[str]:
    """Return the names of the changed files that a step reads. `paths` are its sources, which may have wildcards."""
    sources = [[part for part in path.split("/") if part not in ("", ".")] for path in paths]
    names = dict.fromkeys(name for files in changed for name in files.names)
    return [name for name in names if any(_is_below(name.split("/"), source) for source in sources)]


def listed(names: Sequence[str], changed: Sequence[ChangedFiles]) -> str:
    """Join the first few results of `changed_below`, and say whether there are more."""
    more = len(names) - _NAMES_SHOWN
    is_complete = all(len(files.names) == files.count for files in changed)
    shown = ", ".join(names[:_NAMES_SHOWN])
    if more > 0:
        return f"{shown} and {more} more" if is_complete else f"{shown} and more"
    return shown if is_complete else f"{shown} and perhaps more"  # The step may read none of the unnamed files.


def _is_below(name: Sequence[str], source: Sequence[str]) -> bool:
    """Whether a source matches a file or one of the folders above it. Both are split at their slashes."""
    try:
        return len(name) >= len(source) and all(map(name_matches, source, name, strict=False))
    except PatternError:
        return False
