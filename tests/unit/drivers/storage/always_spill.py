"""A fork server that imports this module has workers whose tables spill at once."""

from engine.drivers.linux.storage.tree import spilling

spilling.MEMORY_BYTES_MAX = 0
spilling.NAMES_MAX = 1
