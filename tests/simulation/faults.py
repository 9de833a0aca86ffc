"""Random faults, by seed: calls that are refused, that succeed but report a failure, that are slow; and a full disk.

Owns the gate of one engine process: when it is closed, the engine is dead, and calls of its remaining tasks have no
effect. Does not know: what the calls do.
"""

import math
from collections.abc import Callable
from random import Random

import trio

from engine.lib.errors import DriverError, ErrorKind
from tests.simulation.disk import Disk

SLOW_S = (0.001, 0.02, 0.3, 2.5, 12.0)


class Gate:
    """Whether the engine with these drivers is alive."""

    def __init__(self) -> None:
        self.shut = False


class Faults:
    """The random choices of one simulation.

    `slow`, `refuse` and `lie` are probabilities per call. `heal` sets them to zero.
    """

    def __init__(self, random: Random) -> None:
        self.random = random
        self.on = False
        self.spared = False
        """Suspends the faults for a while, because an engine that never starts cannot respond."""
        self.disk = Disk(random)
        self.slow = random.choice((0.0, 0.05, 0.3, 0.6))
        self.refuse = random.choice((0.0, 0.02, 0.1))
        self.lie = random.choice((0.0, 0.02, 0.1))
        self.told: list[str] = []

    def heal(self) -> None:
        self.on = False
        self.disk.heal()

    async def perform[T](
        self,
        gate: Gate,
        verb: str,
        effect: Callable[[], T],
        *,
        may_fail: bool = True,
        may_lie: bool = True,
        writes: bool = False,
        prompt: bool = False,
    ) -> T:
        """Execute `effect` once at a random moment, or not at all, and report the result truthfully or not.

        Args:
            gate: Closes when the calling engine dies.
            verb: The call's name, for the story and for tests that delay it.
            effect: Changes the machine in one step.
            may_fail: Whether the call can fail.
            may_lie: Whether the driver's contract allows that a failed call had an effect.
            writes: Whether a full disk refuses the call.
            prompt: Nothing happens between the effect and the reply. For a descriptor, which needs an owner.
        """
        await self._pause()
        self._check(gate, verb)
        if may_fail and self._strikes(self.refuse):
            raise self._refusal(verb, "before")
        if writes and self.disk.full:
            self.told.append(f"{trio.current_time():.3f} {verb} finds the disk full")
            raise DriverError(verb, "no space left on device", kind=ErrorKind.DISK_FULL, errno=28, retriable=True)
        done = effect()
        if prompt:
            return done
        await self._pause()
        self._check(gate, verb)
        if may_fail and may_lie and self._strikes(self.lie):
            raise self._refusal(verb, "after")
        return done

    def _strikes(self, chance: float) -> bool:
        return self.on and not self.spared and self.random.random() < chance

    async def _pause(self) -> None:
        if self._strikes(self.slow):
            await trio.sleep(self.random.choice(SLOW_S) * self.random.random())
        else:
            await trio.lowlevel.checkpoint()

    def _refusal(self, verb: str, when: str) -> DriverError:
        self.told.append(f"{trio.current_time():.3f} {verb} refused {when} its effect")
        return DriverError(verb, f"simulated fault of {verb}", errno=5, retriable=self.random.random() < 0.5)

    @staticmethod
    def _check(gate: Gate, verb: str) -> None:
        if gate.shut:
            raise DriverError(verb, "this engine is dead")


class SimulatedClock:
    """Wall time that follows trio's virtual clock."""

    BEGAN_NS = 1_700_000_000_000_000_000
    set_by_ns = 0
    """How far a test has set the host's clock forward or back."""
    drift = 0.0
    """The seconds that it gains in each second."""

    def now_ns(self) -> int:
        return self.BEGAN_NS + self.set_by_ns + math.floor(trio.current_time() * (1 + self.drift) * 1e9)


class SeededEntropy:
    """The Entropy port with a seed."""

    def __init__(self, random: Random) -> None:
        self._random = random

    def hex_id(self) -> str:
        while True:
            identifier = self._random.randbytes(32).hex()
            if not identifier[:12].isdecimal():
                return identifier

    def token(self, size: int) -> bytes:
        return self._random.randbytes(size)

    def below(self, bound: int) -> int:
        return self._random.randrange(bound)
