"""The health of a container: its status and the results of probes."""

import enum

import msgspec

from engine.aggregates.values.encrypted import Decrypt, EncryptedValue

DEFAULT_INTERVAL_NS = DEFAULT_TIMEOUT_NS = 30_000_000_000
EXACT_STREAK_MAX = 10
"""Every failed probe may be recorded while the failing streak is at most this long.

Beyond that, the streak of an unhealthy container is recorded only when it has doubled.
"""


class HealthStatus(enum.Enum):
    NONE = "none"
    STARTING = "starting"
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"


class HealthResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one probe, which is one run of a container's health check command. Times are in ns.

    Attributes:
        exit_code: The probe's exit code; -1 for a timeout, or for a failure that has no exit code.
        output: The probe's output, at most 4096 bytes. In the event log this field is empty, and the output is in
            `encrypted_output`.
    """

    started_at: int
    finished_at: int
    exit_code: int
    output: str
    encrypted_output: EncryptedValue | None = None

    def opened(self, decrypt: Decrypt) -> HealthResult:
        """Return this result with its output decrypted, or unchanged if `decrypt` returns None.

        The returned value must not be written to the event log.
        """
        if self.encrypted_output is None or (output := decrypt(self.encrypted_output)) is None:
            return self
        return msgspec.structs.replace(self, output=output.decode(), encrypted_output=None)


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a container's health check.

    `log` has the last five recorded results. The engine does not record every run of the check, so there may be gaps.
    """

    status: HealthStatus = HealthStatus.NONE
    failing_streak: int = 0
    log: tuple[HealthResult, ...] = ()
