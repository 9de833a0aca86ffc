"""The protobuf encoding for frozen structs. The digest of an operation is the SHA-256 of these bytes.

Owns: reading and writing messages, which a class describes in one line, `FIELDS`. The bytes are those of Go's
deterministic encoder, so that an operation has the same digest as in BuildKit. Does not know their meaning. Not for
thousands of messages, for which the protobuf library is faster.

FIELDS lists `name=number:type`. Types: s string, b bytes, i signed, u unsigned, f fixed64, t bool, an uppercase name
another message of the same module; `*` repeated, `?` present even if it is zero (None if absent), `^` one of several of
which one is set (Go writes it last), `{s,X}` a map with string keys. Source: protobuf.dev/programming-guides/encoding.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, ClassVar, TypeVar

import msgspec

DEPTH_MAX = 32
"""The maximal depth of nesting; the messages of a build graph have a depth of eight."""
ELEMENTS_MAX = 1_000_000
"""The maximal number of elements, including those of nested messages, which take some seconds to read. The graph of a
Dockerfile of 10,000 steps has about 400,000."""

_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5
_SCALARS = "sbiutf"
_WIRE_TYPES = {"i": _VARINT, "u": _VARINT, "t": _VARINT, "f": _FIXED64}


class Message(msgspec.Struct, frozen=True, kw_only=True):
    """The base class of all messages. Every field has a default, which applies if it is absent."""

    FIELDS: ClassVar[str] = ""


class _Field(msgspec.Struct, frozen=True):
    name: str
    number: int
    kind: str  # one of _SCALARS, or "m" for a message
    message: type[Message] | None = None
    repeated: bool = False
    mapped: bool = False
    present: bool = False
    exclusive: bool = False


M = TypeVar("M", bound=Message)


@cache
def _plan(kind: type[Message]) -> tuple[_Field, ...]:
    """Return the fields of a class in their binary order."""
    fields = []
    for item in kind.FIELDS.split():
        name, _, rest = item.partition("=")
        number, _, spelled = rest.partition(":")
        mapped = spelled.startswith("{")
        word = spelled[3:-1] if mapped else spelled.lstrip("*?^")
        message = None if word in _SCALARS else getattr(sys.modules[kind.__module__], word)
        fields.append(
            _Field(
                name=name,
                number=int(number),
                kind="m" if message else word,
                message=message,
                repeated=spelled.startswith("*"),
                mapped=mapped,
                present=spelled.startswith("?"),
                exclusive=spelled.startswith("^"),
            )
        )
    return tuple(sorted(fields, key=lambda field: (field.exclusive, field.number)))


def encode(message: Message) -> bytes:
    """Return the message's bytes: fields by number, maps by key, without defaults."""
    parts: list[bytes] = []
    for field in _plan(type(message)):
        value = getattr(message, field.name)
        if field.mapped:
            for key in sorted(value):
                entry = _element(1, "s", key) + _element(2, field.kind, value[key])
                parts.append(_element(field.number, "b", entry))
        elif field.repeated:
            parts.extend(_element(field.number, field.kind, item) for item in value)
        elif value is not None and (value or field.present or field.kind == "m"):
            parts.append(_element(field.number, field.kind, value))
    return b"".join(parts)


def _element(number: int, kind: str, value: Any) -> bytes:
    if kind == "f":
        return _varint(number << 3 | _FIXED64) + int.to_bytes(value, 8, "little")
    if kind in "iut":
        return _varint(number << 3) + _varint(int(value) & 0xFFFF_FFFF_FFFF_FFFF)
    body = encode(value) if kind == "m" else value.encode(errors="surrogateescape") if kind == "s" else value
    return _varint(number << 3 | _BYTES) + _varint(len(body)) + body


def _varint(value: int) -> bytes:
    if value < 0x80:
        return value.to_bytes()
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


class Budget:
    """How many more elements may be read. Several messages can share one."""

    def __init__(self, elements: int = ELEMENTS_MAX) -> None:
        self._left = elements

    def take(self) -> None:
        """Raises ValueError if nothing is left."""
        self._left -= 1
        if self._left < 0:
            raise ValueError("the message has too many elements")


def decode(body: bytes, kind: type[M], budget: Budget | None = None) -> M:
    """Read a message; unknown fields are ignored. Raises ValueError for invalid bytes, and for too many elements."""
    return _decode(body, kind, budget or Budget(), 0)


def _decode(body: bytes, kind: type[M], budget: Budget, depth: int) -> M:
    if depth > DEPTH_MAX:
        raise ValueError("messages are nested too deeply")
    by_number = {field.number: field for field in _plan(kind)}
    values: dict[str, Any] = {}
    for number, wire_type, raw in _elements(body, budget):
        field = by_number.get(number)
        if field is None:
            continue
        if wire_type != (_BYTES if field.mapped else _WIRE_TYPES.get(field.kind, _BYTES)):
            if field.repeated and field.kind in "iut" and isinstance(raw, bytes) and wire_type == _BYTES:
                values.setdefault(field.name, []).extend(_scalar(field.kind, item) for item in _packed(raw, budget))
                continue
            raise ValueError(f"field {number} has an unexpected wire type {wire_type}")
        if field.mapped:
            key, value = _entry(field, raw, budget, depth)
            values.setdefault(field.name, {})[key] = value
        elif field.repeated:
            values.setdefault(field.name, []).append(_value(field, raw, budget, depth))
        else:
            values[field.name] = _value(field, raw, budget, depth)
    return kind(**{name: _settled(value) for name, value in values.items()})


def _settled(value: object) -> object:
    """Maps are sorted, because Go sends their entries in a random order."""
    if isinstance(value, dict):
        return {key: value[key] for key in sorted(value)}
    return tuple(value) if isinstance(value, list) else value


def _value(field: _Field, raw: Any, budget: Budget, depth: int) -> Any:
    if field.message is not None:
        return _decode(raw, field.message, budget, depth + 1)
    return _scalar(field.kind, raw)


def _scalar(kind: str, raw: Any) -> Any:
    if kind == "f":
        return int.from_bytes(_text(raw), "little")
    if kind == "i":
        return raw - (1 << 64) if raw >> 63 else raw
    if kind == "t":
        return bool(raw)
    if kind != "s":
        return raw
    try:
        return raw.decode()
    except UnicodeDecodeError as error:
        raise ValueError("string field contains invalid UTF-8") from error


def _entry(field: _Field, raw: bytes, budget: Budget, depth: int) -> tuple[str, Any]:
    """Return one entry of a map, which is a message with a key and a value; missing ones have their type's default."""
    found: Mapping[int, Any] = {number: item for number, _, item in _elements(raw, budget)}
    empty: Any = 0 if field.kind in "iut" else b""
    if not isinstance(found.get(2, empty), type(empty)):
        raise ValueError("a value of a map has an unexpected wire type")  # noqa: TRY004 - the input is wrong
    return _scalar("s", _text(found.get(1, b""))), _value(field, found.get(2, empty), budget, depth)


def _text(raw: Any) -> bytes:
    if not isinstance(raw, bytes):
        raise ValueError("a key of a map is no string")  # noqa: TRY004 - the input is wrong, not the call
    return raw


def _packed(raw: bytes, budget: Budget) -> Iterator[int]:
    offset = 0
    while offset < len(raw):
        budget.take()
        value, offset = _read_varint(raw, offset)
        yield value


def _elements(body: bytes, budget: Budget) -> Iterator[tuple[int, int, Any]]:
    """Yield (field number, wire type, value) of each element: an int for a varint, else bytes."""
    offset = 0
    while offset < len(body):
        budget.take()
        tag, offset = _read_varint(body, offset)
        number, wire_type = tag >> 3, tag & 7
        if wire_type == _VARINT:
            value, offset = _read_varint(body, offset)
            yield number, wire_type, value
            continue
        if wire_type == _BYTES:
            length, offset = _read_varint(body, offset)
        elif wire_type in (_FIXED64, _FIXED32):
            length = 8 if wire_type == _FIXED64 else 4
        else:
            raise ValueError(f"unknown wire type {wire_type}")
        if not number or offset + length > len(body):
            raise ValueError("unexpected EOF")
        yield number, wire_type, body[offset : offset + length]
        offset += length


def _read_varint(body: bytes, offset: int) -> tuple[int, int]:
    value = 0
    for shift in range(0, 70, 7):
        if offset >= len(body):
            raise ValueError("unexpected EOF")
        byte = body[offset]
        offset += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value & 0xFFFF_FFFF_FFFF_FFFF, offset
    raise ValueError("a number is longer than ten bytes")
