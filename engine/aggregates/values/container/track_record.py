"""What a container remembers of its runs, for the verdict on an update."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace


class Requester(msgspec.Struct, frozen=True, kw_only=True):
    """Who has made a request, as in its `Cause`. The log's position at that time orders requests without a clock."""

    actor: str
    correlation: str
    position: int


class TrackRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The first run of a container, its last trouble, and who has changed it. Times are in ns, and 0 means never.

    Attributes:
        first_started_at: Its first start since it was created, or since the host has ended its process.
        first_finished_at: Its first exit.
        completed_at: When its program last exited with 0 by itself, unless trouble or a client's start has followed.
        trouble: What has last gone wrong, such as "has exited with code 1".
        troubled_at: When that trouble began.
        relieved_at: When a start, a stop or a passed health check ended it; 0 while it lasts.
        troubled_before_at: When the trouble before it began.
        created_by: The request that has created it. Version 0.5 has recorded no requests.
        stopped_by: The last request to stop or signal its last run. A shutdown of the engine is no such request.
        disconnected_by: The last request that has disconnected it from a network since that run has ended.
    """

    first_started_at: int = 0
    first_finished_at: int = 0
    completed_at: int = 0
    trouble: str = ""
    troubled_at: int = 0
    relieved_at: int = 0
    troubled_before_at: int = 0
    created_by: Requester | None = None
    stopped_by: Requester | None = None
    disconnected_by: Requester | None = None

    def troubled(self, trouble: str, at: int) -> TrackRecord:
        """Return the record after something has gone wrong."""
        before_at = self.troubled_at
        return replace(
            self, trouble=trouble, troubled_at=at, relieved_at=0, troubled_before_at=before_at, completed_at=0
        )

    def relieved(self, at: int) -> TrackRecord:
        """Return the record after the end of any present trouble."""
        return replace(self, relieved_at=at) if self.trouble and not self.relieved_at else self
