"""The userland proxy's part in holding a port.

The proxy accepts a client before it knows whether the container listens, so the firewall cannot make that client wait.
While the port is held, the proxy repeats its own attempt instead, to whichever container has the port by then.
"""

import contextlib
import errno
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field

import trio

from engine.aggregates.values.network.endpoints import PublishedPort

_ATTEMPT_S = 1.0
"""An attempt gets no answer if the container has just ended."""
_RETRY_S = 0.1

Connect = Callable[[], Awaitable[trio.socket.SocketType]]


@dataclass
class _Hold:
    """One held port.

    Attributes:
        deadline: When the hold ends, on trio's clock.
        turn: Only the owner of this lock repeats attempts, so that their rate does not grow with the number of clients.
    """

    deadline: float = 0.0
    turn: trio.Lock = field(default_factory=trio.Lock)


class RelayHolds:
    """The held TCP ports, and the containers to which relayed ports lead now. Both are keyed by the host's side."""

    def __init__(self) -> None:
        self._holds: dict[tuple[str, int], _Hold] = {}
        self._targets: dict[tuple[str, int], Connect] = {}

    def add(self, ports: Sequence[PublishedPort], duration_s: float) -> None:
        """Hold ports from now on, or renew their holds."""
        now = trio.current_time()
        self._holds = {key: hold for key, hold in self._holds.items() if hold.deadline > now}
        for port in ports:
            self._holds.setdefault(_key(port), _Hold()).deadline = now + duration_s

    def is_held(self, port: PublishedPort) -> bool:
        hold = self._holds.get(_key(port))
        return hold is not None and hold.deadline > trio.current_time()

    @contextlib.contextmanager
    def leading_to(self, port: PublishedPort, connect: Connect) -> Iterator[None]:
        """Let the waiting clients of a port reach a container during the block."""
        self._targets[_key(port)] = connect
        try:
            yield
        finally:
            if self._targets.get(_key(port)) is connect:
                del self._targets[_key(port)]

    async def connect(self, port: PublishedPort) -> trio.socket.SocketType:
        """Connect to the container that has a port, as soon as one listens.

        Raises:
            ConnectionRefusedError: The hold has ended before that.
        """
        if upstream := await self._attempt(port):
            return upstream
        if hold := self._holds.get(_key(port)):
            async with hold.turn:
                while hold.deadline > trio.current_time():
                    if upstream := await self._attempt(port):
                        return upstream
                    await trio.sleep(_RETRY_S)
        raise ConnectionRefusedError(errno.ECONNREFUSED, "nothing listens on the held port")

    async def _attempt(self, port: PublishedPort) -> trio.socket.SocketType | None:
        if (connect := self._targets.get(_key(port))) is None:
            return None
        with contextlib.suppress(OSError), trio.move_on_after(_ATTEMPT_S):
            return await connect()
        return None


def _key(port: PublishedPort) -> tuple[str, int]:
    return port.host_ip, port.host_port
