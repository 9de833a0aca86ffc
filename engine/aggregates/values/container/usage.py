"""The memory, CPU time, disk I/O and network traffic that a container has used between a start and its exit."""

import msgspec


class Usage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The resources that a container has used between a start and its exit, including its `docker exec` processes.

    The values are the kernel's counters at the exit. A value that the host cannot provide is None.

    Attributes:
        memory_peak_bytes: The most memory at one time, including cached files.
        memory_cache_bytes: The cached files at the end, which the kernel could have dropped.
        cpu_ns: User and system time.
        throttled_ns: How long its CPU limit kept it from running, summed over the host's CPUs.
        throttled_periods: The number of CPU scheduling periods in which the container was throttled by its CPU limit.
        disk_read_bytes: The bytes read from block devices; reads from the cache do not count.
        disk_written_bytes: The bytes written to block devices, until the exit.
        network_received_bytes: The bytes received on the interfaces left in its own network namespace, except loopback.
        network_sent_bytes: The bytes sent on those interfaces.
    """

    memory_peak_bytes: int | None = None
    memory_cache_bytes: int | None = None
    cpu_ns: int | None = None
    throttled_ns: int | None = None
    throttled_periods: int | None = None
    disk_read_bytes: int | None = None
    disk_written_bytes: int | None = None
    network_received_bytes: int | None = None
    network_sent_bytes: int | None = None
