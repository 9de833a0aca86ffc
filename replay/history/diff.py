"""`replay diff A B`: the changes of all objects between two moments. Pure."""

from collections.abc import Iterator
from typing import Any

import msgspec

from replay.log.state import StateAt
from replay.output.to_plain import plain


class FieldChange(msgspec.Struct, frozen=True, kw_only=True):
    """A field that differs, such as `endpoints.0.ipv4_address`. A missing value is None."""

    path: str
    before: Any
    after: Any


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """The change of one object.

    Attributes:
        kind: `added`, `removed` or `changed`.
    """

    kind: str
    stream: str
    label: str
    fields: tuple[FieldChange, ...] = ()


def between(earlier: StateAt, later: StateAt) -> list[Change]:
    """Return the objects that were added, removed or changed between two states.

    As a side effect, the names in `earlier` are added to `later.names`, so that removed objects can be labelled.
    """
    later.names = {**earlier.names, **later.names}
    before = _living_states(earlier)
    after = _living_states(later)
    changes = []
    for stream in sorted(before.keys() | after.keys()):
        label = later.label(stream)
        if stream not in before:
            changes.append(Change(kind="added", stream=stream, label=label))
        elif stream not in after:
            changes.append(Change(kind="removed", stream=stream, label=label))
        elif fields := tuple(fields_between(before[stream], after[stream])):
            changes.append(Change(kind="changed", stream=stream, label=label, fields=fields))
    return changes


def _living_states(engine_state: StateAt) -> dict[str, Any]:
    """Return the existing objects as plain values, by stream."""
    living = {stream: plain(state) for stream, state in engine_state.states.items() if not engine_state.ended(stream)}
    for image in engine_state.images:
        living[f"image:{image.image_id}"]["names"] = list(engine_state.images.names_of(image.image_id).all)
    return living


def fields_between(before: dict[str, Any], after: dict[str, Any]) -> Iterator[FieldChange]:
    """Compare two states, given as nested dictionaries, and yield the innermost fields that differ.

    A list whose length has changed counts as one field.
    """
    return _fields("", before, after)


def _fields(path: str, before: Any, after: Any) -> Iterator[FieldChange]:
    if before == after:
        return
    if isinstance(before, dict) and isinstance(after, dict):
        for key in sorted(before.keys() | after.keys()):
            yield from _fields(f"{path}.{key}" if path else key, before.get(key), after.get(key))
    elif isinstance(before, list) and isinstance(after, list) and len(before) == len(after):
        for index, (old, new) in enumerate(zip(before, after, strict=True)):
            yield from _fields(f"{path}.{index}", old, new)
    else:
        yield FieldChange(path=path, before=before, after=after)
