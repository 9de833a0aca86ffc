"""Compares a build step with an earlier one, for the output of a build and for `replay why-rebuilt`. Pure."""

from collections.abc import Iterable, Mapping, Sequence

from engine.aggregates.builder.build import ChangedFiles
from engine.lib.gocompat import regexp

NETWORK = "network "
"""Begins the last of `Step.inputs` if the build has a network mode."""
_NAMES_SHOWN = 5


def instruction_of(name: str) -> str:
    """Return a step's name without `[stage 2/5] `, which changes with other steps."""
    place, separator, instruction = name.partition("] ")
    return instruction if separator and place.startswith("[") else name


def changed_settings(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Name the entries of two `Step.settings` that differ; "" if none does, or if a step has none."""
    names = [name for name in {**before, **now} if before and now and before.get(name) != now.get(name)]
    return f"{', '.join(names)} {'has' if len(names) == 1 else 'have'} changed" if names else ""


def changed_below(paths: Iterable[str], changed: Sequence[ChangedFiles]) -> list[str]:
    """Return the names of the changed files that a step reads. `paths` are its sources, which may have wildcards."""
    folders = [path.strip("/") for path in paths]
    return list(dict.fromkeys(name for files in changed for name in files.names if _is_below(name, folders)))


def listed(names: Sequence[str], changed: Sequence[ChangedFiles]) -> str:
    """Join the first few results of `changed_below`, and say whether there are more."""
    more = len(names) - _NAMES_SHOWN
    is_complete = all(len(files.names) == files.count for files in changed)
    rest = f" and {more} more" if more > 0 and is_complete else " and more" if more > 0 or not is_complete else ""
    return ", ".join(names[:_NAMES_SHOWN]) + rest


def _is_below(name: str, folders: Sequence[str]) -> bool:
    # A pattern may match anything below the directory with which it begins.
    for folder in folders:
        wild = regexp.search(r"[*?\[]", folder)
        if wild is not None and name.startswith(folder[: wild.start()]):
            return True
        if not folder or name == folder or name.startswith(f"{folder}/"):
            return True
    return False
