"""What a container remembers of its earlier runs: whether they went wrong, and who has stopped the last one."""

import msgspec
from msgspec.structs import replace

RECOVERY_NS = 300 * 1_000_000_000
"""A container that has been well for this long is no longer failing."""


class Requester(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies a request and the client that made it.

    Attributes:
        actor: As in the `Cause` of an event.
        correlation: As in the `Cause` of an event.
        position: The log's position at that time. Version 0.6 cannot read an event without it.
    """

    actor: str
    correlation: str
    position: int = 0


class TrackRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A summary of a container's first start, last problem and last stop. Times are in ns, and 0 means never.

    Attributes:
        first_started_at: The container's first start. It is reset when an engine shutdown or a failure of the host ends
            the container.
        last_exit_at: The last exit whose time is known. The time is unknown if, for example, a power cut ended the
            process.
        trouble: A description of the last problem, such as "has exited with code 1".
        troubled_at: When that problem began.
        relieved_at: When that problem ended, for example by a start or a passed health check; 0 while it lasts.
        failing_since: When the current series of problems began. Problems belong to one series if each begins less than
            `RECOVERY_NS` after the previous one ended. `reset` ends a series and sets this to 0, for example when a
            client starts the container.
        stopped_by: The last request to stop or signal its last run. A shutdown of the engine is no such request.
    """

    first_started_at: int = 0
    last_exit_at: int = 0
    trouble: str = ""
    troubled_at: int = 0
    relieved_at: int = 0
    failing_since: int = 0
    stopped_by: Requester | None = None

    def troubled(self, trouble: str, at: int) -> TrackRecord:
        """Return a copy that records a new problem of the container at the time `at`, such as a failed start."""
        failing_since = self.failing_since if self.is_failing(at) else at
        return replace(self, trouble=trouble, troubled_at=at, relieved_at=0, failing_since=failing_since)

    def relieved(self, at: int) -> TrackRecord:
        """Return a copy in which the container's current problem has ended at the time `at`.

        If the container has no current problem, the record is unchanged.
        """
        return replace(self, relieved_at=at) if self.trouble and not self.relieved_at else self

    def reset(self, at: int) -> TrackRecord:
        """Return a copy in which the container's current problem has ended, and it no longer counts as failing.

        After `relieved`, in contrast, `is_failing` stays true for another `RECOVERY_NS`.
        """
        return replace(self.relieved(at), failing_since=0)

    def is_failing(self, now_ns: int) -> bool:
        """Return whether the container has a problem now, or recovered from one less than `RECOVERY_NS` ago.

        Problems from before the last `reset` do not count.
        """
        return self.failing_since > 0 and (not self.relieved_at or now_ns - self.relieved_at < RECOVERY_NS)
