"""Feeds events to the projection behind `/events`."""

from engine.aggregates.container import events as container
from engine.aggregates.decider import Cause, Event, Recorded
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.ids import ImageID
from engine.projections.events.feed import EventsFeed

SECOND = 1_000_000_000
CID, NID = "c" * 64, "n" * 64


class Story:
    """Events of one log, a second apart."""

    def __init__(self, feed: EventsFeed) -> None:
        self.feed = feed
        self.position = 0

    def happen(self, stream: str, *events: Event, correlation: str = "r") -> None:
        for event in events:
            self.position += 1
            self.feed.apply(
                Recorded(
                    position=self.position,
                    stream=stream,
                    version=1,
                    time_ns=self.position * SECOND,
                    cause=Cause(actor="test", correlation=correlation),
                    event=event,
                )
            )


def created(name: str = "web", labels: dict[str, str] | None = None) -> container.ContainerCreated:
    return container.ContainerCreated(
        at=SECOND,
        name=name,
        image_id=ImageID("sha256:" + "1" * 64),
        layers=(),
        config=ContainerConfig(image="nginx:1", labels=labels or {"a": "b"}),
        host=HostConfig(),
        mounts=(MountPoint(type="volume", destination="/data", name="v", driver="local", rw=True),),
    )
