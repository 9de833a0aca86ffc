"""Inside the resolver process: forwards only the look-ups that a container's list allows, and allows their answers.

The resolver has no privileges, so it cannot change the firewall. It sends an empty datagram to each address instead,
from a socket that the engine has prepared for the container. A rule adds the address to a set and drops the datagram,
before `sendto` returns (egress/rules.py).

Source: RFC 1035 section 4.1, RFC 6891 section 6.1.2.
"""

import contextlib
import os
import socket
import string
import struct
from collections.abc import Iterator, Sequence

import dnslib

from engine.aggregates.values.network.egress import GRANT_S, REFUSED_NAME_LENGTH_MAX, EgressPolicy
from engine.drivers.linux.network.dns.forwarding import Forwarder
from engine.drivers.linux.network.dns.questions import UDP_BYTES_MIN, Question, failure, read_question
from engine.drivers.linux.network.egress.journal import Journal

_HEADER = struct.Struct(">2sHHHHH")
_RECORD = struct.Struct(">HHIH")
"""What follows the name of a record: type, class, TTL, and the length of its data."""
_OPT = struct.Struct(">BHHIH")
_RECURSION_DESIRED = 0x0100
_POINTER = 0xC0
_INTERNET = b"\x00\x01"
_FAMILIES = {(dnslib.QTYPE.A, 4): socket.AF_INET, (dnslib.QTYPE.AAAA, 16): socket.AF_INET6}
"""Address families, by the type of a record and the length of its data."""
_RECORDS_MAX = 256
_NAME_CHARACTERS = frozenset(f"{string.ascii_lowercase}{string.digits}_-".encode())
_PRINTABLE = bytes(byte if byte in _NAME_CHARACTERS else ord("?") for byte in range(256))


class LookupFilter:
    """The look-ups of one container.

    Args:
        policy: The container's egress list.
        fds: The container's journal, and a socket for each address family of the host. The filter owns them.
    """

    def __init__(self, policy: EgressPolicy, fds: Sequence[int]) -> None:
        self.policy = policy
        self._journal = Journal(fds[0])
        self._sockets = {sock.family: sock for sock in (socket.socket(fileno=fd) for fd in fds[1:])}

    def close(self) -> None:
        self._journal.close()
        for sock in self._sockets.values():
            sock.close()

    async def forward(self, forwarder: Forwarder, packet: bytes, *, stream: bool) -> bytes:
        """Return the reply to a valid query. The addresses in it can be reached when this returns."""
        question = read_question(packet)
        name = _name_of(question)
        is_listed = self.policy.allows_public or any(entry.matches(name) for entry in self.policy.allowed)
        if not self.policy.records and (not is_listed or "?" in name or not question.packet.endswith(_INTERNET)):
            is_long = len(name) > REFUSED_NAME_LENGTH_MAX
            self._journal.note_refusal(f"*{name[-REFUSED_NAME_LENGTH_MAX:]}" if is_long else name or ".")
            return failure(packet, dnslib.RCODE.NXDOMAIN)  # After REFUSED, musl would wait for its timeout.
        query = packet if self.policy.records else _plain_query(question)
        reply = bytearray(await forwarder.forward(query, stream=stream))
        end = len(question.packet)
        reply[:2] = packet[:2]
        if reply[_HEADER.size : end].lower() != question.packet[_HEADER.size :].lower():
            return failure(packet, dnslib.RCODE.SERVFAIL)
        reply[_HEADER.size : end] = question.packet[_HEADER.size :]
        numbers = self.policy.range_numbers(name)  # The list may have changed since the query.
        for family, address in _addresses(reply, end):
            if name:
                self._journal.note_address(name, address)
            for number in numbers if family in self._sockets else ():
                with contextlib.suppress(OSError):  # EPERM means that the rule has dropped it.
                    self._sockets[family].sendto(b"", socket.MSG_DONTWAIT, (address, number))
        return bytes(reply)


def _name_of(question: Question) -> str:
    """Return the name in lower case, with `?` for every byte that a host name cannot have, such as a dot in a label."""
    packet = question.packet
    position = _HEADER.size
    labels = []
    while length := packet[position]:
        labels.append(packet[position + 1 : position + 1 + length].lower().translate(_PRINTABLE))
        position += 1 + length
    return b".".join(labels).decode()


def _plain_query(question: Question) -> bytes:
    """Return a query with only the name and the type. Its id, flags, case and options could carry data."""
    has_options = question.udp_bytes > UDP_BYTES_MIN
    header = _HEADER.pack(os.urandom(2), _RECURSION_DESIRED, 1, 0, 0, has_options)
    options = _OPT.pack(0, dnslib.QTYPE.OPT, min(question.udp_bytes, 1232), 0, 0) if has_options else b""
    return header + question.packet[_HEADER.size : -4].lower() + question.packet[-4:] + options


def _addresses(reply: bytearray, position: int) -> Iterator[tuple[socket.AddressFamily, str]]:
    """Yield the addresses among a reply's answers, which begin at `position`, and limit their TTL to that of a grant.

    The upstream server has followed the CNAMEs, so all of them belong to the question. Names are skipped and not
    decoded, because names that refer to each other take seconds to decode.
    """
    answers = _HEADER.unpack_from(reply)[3]
    with contextlib.suppress(IndexError, struct.error):  # The reply is truncated.
        for _ in range(min(answers, _RECORDS_MAX)):
            while 0 < reply[position] < _POINTER:
                position += 1 + reply[position]
            position += 2 if reply[position] else 1
            kind, record_class, ttl_s, length = _RECORD.unpack_from(reply, position)
            _RECORD.pack_into(reply, position, kind, record_class, min(ttl_s, GRANT_S), length)
            position += _RECORD.size + length
            if position <= len(reply) and (family := _FAMILIES.get((kind, length))):
                yield family, socket.inet_ntop(family, reply[position - length : position])
