"""The driver fluentd: converts its options for the writer (linux/supervisor/logs/fluentd.py)."""

from typing import Any

from engine.aggregates.container import log_options
from engine.aggregates.values.logging.servers import fluentd_server
from engine.aggregates.values.logging.subject import attributes, tag
from engine.drivers.interfaces.runtime import LogSpec
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.drivers.linux.logging.servers import queue, ring, server
from engine.lib.gocompat import strconv
from engine.lib.gocompat.duration import parse_duration
from engine.lib.gocompat.units import binary_bytes

ASYNC_BYTES_MAX = 64 << 20
"""`fluentd-buffer-limit` counts entries, as in moby. This bounds their size, because containers share the copier."""


def plan(log: LogSpec) -> dict[str, Any]:
    subject = log.subject
    options = log.subject.config

    def flag(name: str) -> bool:
        return strconv.boolean(options.get(name) or "false")

    def seconds(name: str, default_s: float = 0.0) -> float:
        return parse_duration(options[name]) / 1e9 if options.get(name) else default_s

    is_async = flag("fluentd-async")
    entries_max = binary_bytes(options.get("fluentd-buffer-limit") or "0")  # moby reads `8k` as 8,192
    buffer = ring(options) | {"entries_max": entries_max}
    if entries_max:
        buffer |= {"limit": ASYNC_BYTES_MAX, "output_max": 0}
    policy = queue(
        options,
        # moby's default is 2^31 - 1 attempts
        patience=int(options.get("fluentd-max-retries") or 0),
        wait_s=seconds("fluentd-retry-wait", 1.0),
        wait_factor=1.5,
        wait_max_s=60.0,
        write_s=seconds("fluentd-write-timeout"),
        ack_s=seconds("fluentd-read-timeout"),
        renew_s=seconds("fluentd-async-reconnect-interval") if is_async else 0.0,
        acks=flag("fluentd-request-ack"),
    )
    return {
        "driver": "fluentd",
        "server": server(fluentd_server(options.get("fluentd-address", "")), tls={"verify": True}),
        "queue": policy | buffer if is_async else policy,
        "awaited": not is_async,
        "tag": tag(subject),
        "record": {
            "container_id": subject.container_id,
            "container_name": f"/{subject.name}",
            **attributes(subject),
        },
        "precise": flag("fluentd-sub-second-precision"),
    }


FLUENTD = LinuxLogDriver(log_options.FLUENTD, plan)
