"""The network between simulated machines: connections that are slow, reset, cut, or lead to a machine without power.

Nothing is encrypted, but certificates are checked, by each machine's own clock. One `send_all` arrives as one piece.
"""

import contextlib
import errno
import functools
import math
from collections import deque
from collections.abc import Callable
from random import Random

import trio
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding

from engine.drivers.interfaces.peers import LOST_S, Caller, Channel, Credentials, PeerGone
from engine.lib.clock import Clock
from engine.lib.errors import DriverError
from engine.raft.peers.frames import HEADER_BYTES

RETRANSMIT_S = 0.4


class Switch:
    """The network between simulated hosts.

    Attributes:
        blocked: Pairs of addresses between which nothing passes.
        delay_s: The mean time of a message.
        reset: The probability that a message ends its connection.
        double: The probability that an earlier Raft message arrives again.
    """

    def __init__(self, random: Random) -> None:
        self.random = random
        self.listeners: dict[tuple[str, int], _Listener] = {}
        self.heal()

    def heal(self) -> None:
        self.blocked: set[frozenset[str]] = set()
        self.closed: set[str] = set()
        """Addresses at which a firewall drops new connections."""
        self.delay_s = self.reset = self.double = 0.0

    def passes(self, source: str, other: str) -> bool:
        return not self.blocked or frozenset((source, other)) not in self.blocked


class SimulatedPeers:
    """The port `PeerNetwork` of one engine process."""

    def __init__(self, switch: Switch, address: str, clock: Clock) -> None:
        self.switch, self.address, self.clock = switch, address, clock
        self.ends: dict[_End, None] = {}
        self._dead = False

    def die(self, *, silently: bool = False) -> None:
        """End the process. With `silently`, its machine stops too, and no peer is notified."""
        self._dead = True
        self.switch.listeners = {
            at: listener for at, listener in self.switch.listeners.items() if listener.owner is not self
        }
        for end in tuple(self.ends):
            end.close(silently=silently)

    async def listen(self, host: str, port: int) -> _Listener:
        await trio.lowlevel.checkpoint()
        listener = _Listener(self, port or 40000 + len(self.switch.listeners))
        if self._dead or self.switch.listeners.setdefault((self.address, listener.port), listener) is not listener:
            raise DriverError("listen for other nodes", f"listen tcp {host}:{port}: bind: address already in use")
        return listener

    async def connect(self, host: str, port: int, credentials: Credentials) -> Channel:
        await trio.sleep(0.001 + 2 * self.switch.delay_s)
        while not self.switch.passes(self.address, host) or host in self.switch.closed:
            await trio.sleep(1)
        listener = self.switch.listeners.get((host, port))
        if listener is None or self._dead:
            raise PeerGone(f"{host}:{port} cannot be reached: connection refused")
        near, far = _End(self, host), _End(listener.owner, self.address)
        near.other, far.other = far, near
        listener.backlog.send_nowait(far)
        return await near.handshake(credentials)


class _Listener:
    def __init__(self, owner: SimulatedPeers, port: int) -> None:
        self.owner, self.port = owner, port
        self.backlog, self._callers = trio.open_memory_channel["_End"](math.inf)

    async def serve(self, begin: Callable[[Caller], object]) -> None:
        async for caller in self._callers:
            begin(caller)

    async def aclose(self) -> None:
        switch = self.owner.switch
        switch.listeners = {at: listener for at, listener in switch.listeners.items() if listener is not self}
        with contextlib.suppress(trio.WouldBlock):
            while True:
                self._callers.receive_nowait().close()


class _End(trio.abc.Stream):
    """One end of a connection. `host` is the address of the other end."""

    other: _End

    def __init__(self, owner: SimulatedPeers, host: str) -> None:
        self._owner, self._switch, self.host = owner, owner.switch, host
        self._inbox: deque[tuple[float, bytes]] = deque()
        self._waiting = trio.CancelScope()
        self._breaks_at = self._silent_at = math.inf
        self._closed = False
        self._earlier = b""
        owner.ends[self] = None

    async def handshake(self, credentials: Credentials) -> Channel:
        try:
            await self.send_all(b"hello " + credentials.certificate)
            hello = await self.receive_some()
            presented, begin_s, end_s = _verified(hello[6:], credentials.roots)
            if not hello or not begin_s <= self._owner.clock.now_ns() / 1e9 <= end_s:
                raise trio.BrokenResourceError("certificate verify failed" if hello else "closed")  # noqa: TRY301
        except BaseException as error:
            self.close()
            if isinstance(error, trio.BrokenResourceError):
                raise PeerGone(f"no secure connection: {error}") from error
            raise
        return Channel(self, presented, self._owner.address, self.host)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        switch, now = self._switch, trio.current_time()
        if switch.reset and switch.random.random() < switch.reset:
            self._break(now)
            self.other._break(now + switch.delay_s)
        if self._breaks_at <= now:
            raise trio.BrokenResourceError("connection reset")
        if self.other._closed:
            is_back = any(host == self.host for host, _ in switch.listeners) and switch.passes(
                self._owner.address, self.host
            )
            self._break(now + (0.001 + switch.delay_s if is_back else LOST_S))
        self.other._put(bytes(data))
        if switch.double and _is_of_raft(data) and switch.random.random() < switch.double:
            self.other._put(self._earlier or bytes(data))
            self._earlier = bytes(data)

    def _put(self, data: bytes) -> None:
        at = trio.current_time() + self._switch.random.expovariate(1) * self._switch.delay_s
        self._inbox.append((at, data))
        self._waiting.deadline = min(self._waiting.deadline, at)

    def _break(self, at: float) -> None:
        self._breaks_at = min(self._breaks_at, at)
        self._waiting.deadline = min(self._waiting.deadline, at)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint_if_cancelled()
        while (now := trio.current_time()) < self._breaks_at:
            at = self._inbox[0][0] if self._inbox else math.inf
            if at <= now:
                if self._switch.passes(self._owner.address, self.host):
                    return self._inbox.popleft()[1] if self._inbox[0][1] else b""
                if at + LOST_S <= now:  # the sender gives up, and this end notices it by its probes
                    self.other._break(now)
                    self._break(now + 3 * LOST_S)
                    self._inbox.clear()
                at = now + RETRANSMIT_S
            with trio.CancelScope(deadline=min(at, self._breaks_at)) as self._waiting:
                await trio.sleep_forever()
        if self._silent_at <= now:
            raise trio.BrokenResourceError("timed out") from OSError(errno.ETIMEDOUT, "no answer to keep-alive probes")
        raise trio.BrokenResourceError("connection reset")

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()

    def close(self, *, silently: bool = False) -> None:
        if self._closed:
            return
        self._closed = True
        del self._owner.ends[self]
        self._break(-math.inf)
        if silently:
            self.other._silent_at = trio.current_time() + LOST_S
            self.other._break(self.other._silent_at)
        else:
            self.other._put(b"")

    async def aclose(self) -> None:
        self.close()


def _is_of_raft(frame: bytes | bytearray | memoryview) -> bool:
    """Only Raft's frames are a msgpack array of arrays. TLS never repeats a frame, but Raft must not depend on that."""
    return all(byte >> 4 == 9 for byte in frame[HEADER_BYTES : HEADER_BYTES + 2])


@functools.lru_cache(maxsize=256)
def _verified(pem: bytes, roots: tuple[str, ...]) -> tuple[bytes, float, float]:
    """Return the first certificate (DER), and the times between which it is accepted."""
    if not pem:
        return b"", -math.inf, math.inf
    leaf, *intermediates = x509.load_pem_x509_certificates(pem)
    presented = leaf.public_bytes(Encoding.DER)
    if not roots:
        return presented, -math.inf, math.inf
    trusted = x509.load_pem_x509_certificates("".join(roots).encode())
    trusted += [issuer for issuer in intermediates if _signed(issuer, trusted)]
    if not _signed(leaf, trusted):
        return presented, math.inf, -math.inf
    return presented, leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp()


def _signed(certificate: x509.Certificate, signers: list[x509.Certificate]) -> bool:
    for signer in signers:
        with contextlib.suppress(InvalidSignature, ValueError):
            certificate.verify_directly_issued_by(signer)
            return True
    return False
