"""The available volume drivers. A new driver is one file and one line here."""

from engine.aggregates.values.volume.drivers import LOCAL, VolumeDriver

VOLUME_DRIVERS: tuple[VolumeDriver, ...] = (LOCAL,)
