"""Reads protobuf messages within limits, and converts between them and frozen values.

Owns the limit on the number of elements: the library has none, and two bytes of input can cost it a hundred of memory.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.timestamp_pb2 import Timestamp

from engine.lib.clock import SECOND_NS

ELEMENTS_MAX = 1_000_000
"""The elements of one message and its nested messages. The graph of a Dockerfile of 10,000 steps has about 400,000."""

_ELEMENT_BYTES_MIN = 2
_VARINT, _LENGTH_DELIMITED = 0, 2
_FIXED_SIZES = {1: 8, 5: 4}


class Budget:
    """How many more elements may be read. Several messages can share one."""

    def __init__(self, elements: int = ELEMENTS_MAX) -> None:
        self._left = elements

    def take(self, elements: int = 1) -> None:
        """Take elements from the budget. Raises ValueError if too few are left."""
        self._left -= elements
        if self._left < 0:
            raise ValueError("the message has too many elements")


def encode(message: Message) -> bytes:
    """Return a message's bytes. Equal messages have equal bytes, because maps are sorted."""
    return message.SerializeToString(deterministic=True)


def decode[M: Message](body: bytes, kind: type[M], elements_max: int = ELEMENTS_MAX) -> M:
    """Read a message, and drop its unknown fields.

    Raises:
        ValueError: The bytes are malformed, or have too many elements.
    """
    message = kind()
    if len(body) > elements_max * _ELEMENT_BYTES_MIN:
        _count_elements(memoryview(body), message.DESCRIPTOR, Budget(elements_max))
    try:
        message.ParseFromString(body)
    except DecodeError as error:
        raise ValueError(f"cannot parse {message.DESCRIPTOR.name}: invalid wire format or UTF-8") from error
    message.DiscardUnknownFields()
    return message


def to_message[M: Message](value: msgspec.Struct, kind: type[M]) -> M:
    """Convert a value to the message with the same fields.

    Raises:
        ValueError: A number is out of range, or a string is not valid Unicode.
    """
    return kind(**msgspec.to_builtins(value, builtin_types=(bytes,)))


def to_value[S: msgspec.Struct](message: Message, kind: type[S], budget: Budget | None = None) -> S:
    """Convert a message to the value with the same fields. Those that are absent get the value's defaults.

    Raises:
        ValueError: The budget is exhausted.
    """
    return msgspec.convert(_fields(message, budget or Budget()), kind, builtin_types=(bytes,))


def sorted_dict[V](entries: Mapping[str, V]) -> dict[str, V]:
    """Copy a map field. The original has a random order, and creates the keys that are looked up in it."""
    return {key: entries[key] for key in sorted(entries)}


def valid_text(text: str) -> str:
    """Replace what a string field cannot hold, such as the undecodable bytes of a file name."""
    return text.encode(errors="replace").decode()


def timestamp(time_ns: int) -> Timestamp | None:
    """Return None for 0, which means not yet."""
    return Timestamp(seconds=time_ns // SECOND_NS, nanos=time_ns % SECOND_NS) if time_ns else None


def _fields(message: Message, budget: Budget) -> dict[str, Any]:
    def convert(element: object) -> object:
        budget.take()
        return _fields(element, budget) if isinstance(element, Message) else element

    fields: dict[str, Any] = {}
    for field, content in message.ListFields():
        if isinstance(content, Mapping):
            fields[field.name] = {key: convert(content[key]) for key in sorted(content)}
        elif isinstance(content, Message | str | bytes | int):
            fields[field.name] = convert(content)
        else:
            fields[field.name] = [convert(element) for element in content]
    return fields


def _count_elements(body: memoryview, schema: Descriptor | Any, budget: Budget) -> None:
    """Take an encoded message's elements from the budget, without creating them."""
    offset = 0
    while offset < len(body):
        budget.take()
        tag, offset = _read_varint(body, offset)
        number, wire_type = divmod(tag, 8)
        if wire_type == _VARINT:
            _, offset = _read_varint(body, offset)
        elif wire_type in _FIXED_SIZES:
            offset += _FIXED_SIZES[wire_type]
        elif wire_type == _LENGTH_DELIMITED:
            length, start = _read_varint(body, offset)
            offset = start + length
            field = schema.fields_by_number.get(number) if number < 1 << 29 else None
            if field is not None and field.message_type is not None:
                _count_elements(body[start:offset], field.message_type, budget)
            elif field is not None and field.type not in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES):
                budget.take(length)  # packed numbers
        else:
            raise ValueError(f"unknown wire type {wire_type}")


def _read_varint(body: memoryview, offset: int) -> tuple[int, int]:
    """Return the number at an offset, and the offset after it."""
    number = 0
    for index, byte in enumerate(body[offset : offset + 10]):
        number |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return number, offset + index + 1
    raise ValueError("a number is cut off or too long")
