"""Free text of clients is encrypted unless it is listed here.

Options, labels and arguments are where passwords hide. A new field with text or bytes in an event fails this test until
it is an EncryptedValue, or somebody has decided that everybody who gets a copy of the log may read it.
"""

import typing
from collections.abc import Iterator
from pathlib import Path

import msgspec

from engine.aggregates.swarm_catalog import EVERY_DECIDER

PUBLIC = Path(__file__).with_name("public_fields.txt")
FREE_TEXT = (str, bytes, object, typing.Any)
"""Ids and digests have types of their own."""


def parts_of(annotation: object) -> Iterator[object]:
    yield annotation
    for argument in typing.get_args(annotation):
        yield from parts_of(argument)


def free_text_fields() -> set[str]:
    names: set[str] = set()
    waiting = [event for decider in EVERY_DECIDER for event in decider.events]
    seen = set(waiting)
    while waiting:
        struct = waiting.pop()
        for field in msgspec.structs.fields(struct):
            for part in parts_of(field.type):
                if part in FREE_TEXT:
                    names.add(f"{struct.__name__}.{field.name}")
                elif isinstance(part, type) and issubclass(part, msgspec.Struct) and part not in seen:
                    seen.add(part)
                    waiting.append(part)
    return names


def test_every_text_field_in_the_log_is_declared_public() -> None:
    declared = {name for line in PUBLIC.read_text().splitlines() if not line.startswith("#") for name in line.split()}
    assert sorted(free_text_fields() - declared) == []
