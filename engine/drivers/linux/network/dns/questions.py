"""Parses DNS queries of containers: only the header and the single question.

Owns: refusing invalid queries, and replies that need only the query's bytes. Records after the question are not read:
with names that refer to each other, a packet of 64 KiB takes seconds to parse. Source: RFC 1035 section 4.1, RFC 6891
section 6.1.2; refusals as in moby's DNS library.
"""

import struct

import dnslib
import msgspec

UDP_BYTES_MIN = 512
QUERY_BYTES_MAX = 4096
"""A query has one name of at most 255 bytes, and options. It is kept in memory while it is forwarded."""
_HEADER = struct.Struct(">HHHHHH")
_LABEL_BYTES_MAX = 63
_NAME_BYTES_MAX = 255
_RESPONSE, _OPCODE, _RECURSION_DESIRED, _RECURSION_AVAILABLE = 0x8000, 0x7800, 0x0100, 0x0080
_OPT = struct.Struct(">BHH")
"""The root's name, the type, and, in the field of the class, the maximal UDP size of the client."""


class MalformedQueryError(Exception):
    """The packet is not a single question. `code` is the RCODE of the reply, or -1 if it gets none."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class Question(msgspec.Struct, frozen=True):
    """A valid query.

    Attributes:
        packet: The query's bytes up to the end of the question.
        udp_bytes: The largest reply that the client accepts over UDP.
    """

    packet: bytes
    udp_bytes: int

    @property
    def record(self) -> dnslib.DNSRecord:
        """Return the query for the library that creates replies. Raises DNSError for a name that is not text."""
        query_id, flags, *_ = _HEADER.unpack_from(self.packet)
        return dnslib.DNSRecord.parse(_HEADER.pack(query_id, flags, 1, 0, 0, 0) + self.packet[_HEADER.size :])


def read_question(packet: bytes) -> Question:
    """Parse a query. Raises `MalformedQueryError`."""
    if len(packet) < _HEADER.size:
        raise MalformedQueryError(-1)
    _, flags, questions, answers, authorities, additional = _HEADER.unpack_from(packet)
    if flags & _RESPONSE:
        raise MalformedQueryError(-1)
    if flags & _OPCODE:
        raise MalformedQueryError(dnslib.RCODE.NOTIMP)
    end = _end_of_name(packet, _HEADER.size) + 4
    if questions != 1 or not end <= len(packet) <= QUERY_BYTES_MAX:
        raise MalformedQueryError(dnslib.RCODE.FORMERR)
    udp_bytes = UDP_BYTES_MIN
    if additional and not answers and not authorities and len(packet) >= end + _OPT.size:
        name, kind, size = _OPT.unpack_from(packet, end)
        if (name, kind) == (0, dnslib.QTYPE.OPT):
            udp_bytes = max(udp_bytes, size)
    return Question(packet[:end], udp_bytes)


def failure(packet: bytes, code: int) -> bytes:
    """Return an error reply, with the question if the packet has one. The packet must have at least a header."""
    query_id, flags, *_ = _HEADER.unpack_from(packet)
    try:
        question = read_question(packet).packet[_HEADER.size :]
    except MalformedQueryError:
        question = b""
    flags = _RESPONSE | flags & (_OPCODE | _RECURSION_DESIRED) | _RECURSION_AVAILABLE | code
    return _HEADER.pack(query_id, flags, 1 if question else 0, 0, 0, 0) + question


def _end_of_name(packet: bytes, start: int) -> int:
    """Return the end of the name that starts there. Compression is invalid, because no earlier name exists."""
    position = start
    while position < len(packet) and (length := packet[position]):
        position += 1 + length
        if length > _LABEL_BYTES_MAX or position - start >= _NAME_BYTES_MAX:
            raise MalformedQueryError(dnslib.RCODE.FORMERR)
    return position + 1
