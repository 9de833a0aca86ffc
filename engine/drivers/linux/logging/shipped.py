"""The drivers awslogs, gcplogs and splunk: the plan with which a writer reaches their shipper."""

from __future__ import annotations

import os
import sys
import zlib
from typing import Any

import msgspec

from engine.aggregates.container import log_options
from engine.aggregates.values.logging.servers import LogServer
from engine.aggregates.values.logging.subject import tag
from engine.drivers.interfaces.runtime import LogSpec
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.drivers.linux.logging.servers import queue, server
from engine.drivers.linux.sandbox.launcher import import_path
from engine.gocompat import regexp

WINDOW_BYTES = 1 << 20
"""In mode blocking, the output waits while the shipper has this much that is not acknowledged."""
_VARIABLES = r"(?i)(AWS|GOOGLE|GCE|CLOUDSDK|SPLUNK|SSL_CERT|REQUESTS)_\w+|\w+_proxy|HOME|PATH"
_BOOT = (
    "import os,sys; os.fork() and os._exit(0); sys.path[:0] = sys.argv[1].split(':');"
    "from engine.drivers.linux.logging.shipper.server import main; main(sys.argv[2])"
)


def plan(log: LogSpec) -> dict[str, Any]:
    """Return the writer's plan. The runtime adds the server's `folder`."""
    tag(log.subject)  # A start that does not wait for the shipper must fail for an invalid tag too.
    command = [sys.executable, "-I", "-S", "-c", _BOOT, import_path()]
    env = {name: value for name, value in sorted(os.environ.items()) if regexp.fullmatch(_VARIABLES, name)}
    # An engine that was restarted with other credentials gets a shipper of its own.
    name = f"logs-{zlib.crc32(repr((command, env)).encode()):08x}"
    shipper = {"command": command, "env": env, "hello": msgspec.json.encode((log.driver, log.subject))}
    policy = queue(log.subject.config, patience=3, acks=True)
    return {
        "driver": "shipped",
        "server": server(LogServer(network="shipper", host=name))
        | shipper
        | {"name": f"{log.driver} of {log.subject.name}"},
        "queue": policy if policy["lossy"] else {**policy, "limit": WINDOW_BYTES},
        "awaited": not (policy["lossy"] and log.driver == log_options.AWSLOGS.name),
    }


SHIPPED = tuple(
    LinuxLogDriver(record, plan) for record in (log_options.AWSLOGS, log_options.GCPLOGS, log_options.SPLUNK)
)
