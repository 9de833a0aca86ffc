"""What the plans of drivers that send to a server have in common: the server's address, and the limits of the queue.

The writer's outlet uses both (linux/supervisor/logs/outlet.py).
"""

from collections.abc import Mapping
from typing import Any

from engine.aggregates.values.logging.servers import LogServer
from engine.lib.gocompat.units import binary_bytes
from engine.lib.tls.authorities import authority_files

LIMIT_BYTES = 256 << 10
"""In mode blocking, the container's output is not read while more than this is waiting."""
RING_BYTES = 1_000_000
"""moby's default for max-buffer-size, in mode non-blocking."""
ENCODING_FACTOR_MAX = 15
ENCODING_BYTES_MAX = 64 << 20
"""What headers, tags and attributes may add to the output in a ring, because containers share the copier's memory."""
WAIT_MIN_S = 0.1
"""The shortest delay between attempts to connect. Each takes a process, and they go on while the server is away."""
NO_TLS = {"verify": True, "ca": "", "cert": "", "key": ""}


def server(
    address: LogServer | None = None, *, paths: tuple[tuple[str, str], ...] = (), tls: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Return a server's part of a plan. `paths` are (`unix` or `unixgram`, path), and are tried in order."""
    address = address or LogServer(network=paths[0][0])
    if address.path:
        paths = ((address.network, address.path),)
    tls_settings = None
    if address.network == "tls":
        tls_settings = {**NO_TLS, **(tls or {}), "name": address.host, "host_authorities": authority_files()}
    return {
        "network": address.network,
        "host": address.host,
        "port": address.port,
        "paths": list(paths),
        "tls": tls_settings,
    }


def ring(options: Mapping[str, str]) -> dict[str, Any]:
    """Return the limits of a queue that drops entries. As in moby, `max-buffer-size` counts only the lines' text."""
    size = binary_bytes(options["max-buffer-size"]) if "max-buffer-size" in options else RING_BYTES
    return {"lossy": True, "output_max": size, "limit": size + min(ENCODING_FACTOR_MAX * size, ENCODING_BYTES_MAX)}


def queue(
    options: Mapping[str, str],
    *,
    patience: int,
    wait_s: float = 0.25,
    wait_factor: float = 2.0,
    wait_max_s: float = 10.0,
    write_s: float = 0.0,
    ack_s: float = 0.0,
    renew_s: float = 0.0,
    acks: bool = False,
) -> dict[str, Any]:
    """Return the rules of a writer's queue.

    Args:
        options: The log's options, which decide its `limit` in bytes and whether it is `lossy` when full.
        patience: The failed connections after which entries are dropped; 0 for no limit.
        wait_s: The first delay between attempts to connect.
        wait_factor: The factor by which the delay grows.
        wait_max_s: The longest delay.
        write_s: How long a write may make no progress; 0 for no limit.
        ack_s: How long to wait for an acknowledgement; 0 for no limit.
        renew_s: The maximum age of a connection; 0 for no limit.
        acks: Each entry ends with an id that the server returns.
    """
    limits = ring(options) if options.get("mode") == "non-blocking" else {"lossy": False, "limit": LIMIT_BYTES}
    return {
        **limits,
        "patience": patience,
        "wait_s": max(wait_s, WAIT_MIN_S),
        "wait_factor": wait_factor,
        "wait_max_s": max(wait_max_s, WAIT_MIN_S),
        "write_s": write_s,
        "ack_s": ack_s,
        "renew_s": renew_s,
        "acks": acks,
    }
