"""Tells one boot of the host from another."""

import functools


@functools.cache
def boot_id() -> str:
    """Return the id of this boot. What an earlier boot did not sync may be lost."""
    with open("/proc/sys/kernel/random/boot_id") as file:
        return file.read().strip()
