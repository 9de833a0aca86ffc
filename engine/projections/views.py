"""All projections of a running engine in one record."""

import msgspec

from engine.aggregates.values.image.platform import Platform
from engine.projections.backups import Backups
from engine.projections.base import Projection
from engine.projections.builds import Builds
from engine.projections.containers import Containers
from engine.projections.events.feed import EventsFeed
from engine.projections.execs import Execs
from engine.projections.image_uses import ImageUses
from engine.projections.images import Images
from engine.projections.kept import KeptObjects
from engine.projections.networks import Networks
from engine.projections.snapshots import Snapshots
from engine.projections.steps import Steps
from engine.projections.timers import Timers
from engine.projections.upgrades import Upgrades
from engine.projections.volumes import Volumes


class Views(msgspec.Struct, frozen=True, kw_only=True):
    """All projections of a node's own log. `events` is the feed of `/events`."""

    containers: Containers
    images: Images
    networks: Networks
    volumes: Volumes
    execs: Execs
    events: EventsFeed
    snapshots: Snapshots = msgspec.field(default_factory=Snapshots)
    kept: KeptObjects = msgspec.field(default_factory=KeptObjects)
    upgrades: Upgrades = msgspec.field(default_factory=Upgrades)
    backups: Backups = msgspec.field(default_factory=Backups)
    timers: Timers = msgspec.field(default_factory=Timers)
    image_uses: ImageUses = msgspec.field(default_factory=ImageUses)
    steps: Steps = msgspec.field(default_factory=Steps)
    builds: Builds = msgspec.field(default_factory=Builds)

    @classmethod
    def empty(cls, events: EventsFeed, host: Platform | None = None) -> Views:
        """Return empty projections. See `Images` for `host`."""
        return cls(
            containers=Containers(),
            images=Images(host),
            networks=Networks(),
            volumes=Volumes(),
            execs=Execs(),
            events=events,
        )

    def all(self) -> tuple[Projection, ...]:
        return (
            self.containers,
            *self.images.parts.values(),
            self.networks,
            self.volumes,
            self.snapshots,
            self.upgrades,
            self.backups,
            self.timers,
            self.execs,
            self.events,
            self.steps,
            self.builds,
            self.kept,
            self.image_uses,
        )
