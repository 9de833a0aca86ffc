"""The driver syslog: converts its options for the writer (linux/supervisor/logs/syslog.py)."""

import os
from typing import Any

from engine.aggregates.container import log_options
from engine.aggregates.values.logging.servers import facility, syslog_server
from engine.aggregates.values.logging.subject import tag
from engine.drivers.interfaces.runtime import LogSpec
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.drivers.linux.logging.servers import queue, server

LOCAL_PATHS = tuple(
    (kind, path) for kind in ("unixgram", "unix") for path in ("/dev/log", "/var/run/syslog", "/var/run/log")
)
"""The paths of the host's own syslog, as in srslog."""
_FALSE = ("0", "f", "false", "no", "off")
"""moby skips the check for any value, also for these."""


def plan(log: LogSpec) -> dict[str, Any]:
    options = log.subject.config
    address = syslog_server(options.get("syslog-address", ""))
    files = {"ca": "syslog-tls-ca-cert", "cert": "syslog-tls-cert", "key": "syslog-tls-key"}
    security = {
        "verify": options.get("syslog-tls-skip-verify", "false").lower() in _FALSE,
        # The copier has another working directory.
        **{kind: os.path.abspath(options[name]) for kind, name in files.items() if options.get(name)},
    }
    return {
        "driver": "syslog",
        "server": server(address, tls=security) if address is not None else server(paths=LOCAL_PATHS),
        # moby tries once more, and then drops the message
        "queue": queue(options, patience=2),
        "format": options.get("syslog-format", ""),
        "facility": facility(options.get("syslog-facility", "")),
        "tag": tag(log.subject),
        "hostname": log.subject.hostname,
    }


SYSLOG = LinuxLogDriver(log_options.SYSLOG, plan)
