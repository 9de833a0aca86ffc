"""The available volume drivers. A new driver needs one file and one line here. bootstrap.py passes the records to the
rules."""

from __future__ import annotations

from engine.aggregates.values.volume.drivers import LOCAL, VolumeDriver

VOLUME_DRIVERS: tuple[VolumeDriver, ...] = (LOCAL,)
