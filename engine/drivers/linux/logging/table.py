"""The available log drivers, except `none`. A new driver needs one file and one line here.

bootstrap.py passes the table to the runtime, and the drivers' records to the rules. A driver with its own wire format
also has a writer in supervisor/logs, because the supervisor cannot import modules of the engine.
"""

from collections.abc import Mapping
from typing import Any

from engine.drivers.interfaces.runtime import LogSpec
from engine.drivers.linux.logging import fluentd, gelf, journald, json_file, local, shipped, syslog
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.drivers.linux.logging.servers import queue, server

LOG_DRIVERS: tuple[LinuxLogDriver, ...] = (
    fluentd.FLUENTD,
    gelf.GELF,
    journald.JOURNALD,
    json_file.JSON_FILE,
    local.LOCAL,
    syslog.SYSLOG,
    *shipped.SHIPPED,
)


def log_plan(log: LogSpec, drivers: Mapping[str, LinuxLogDriver]) -> dict[str, Any]:
    """Convert a log's options into the writer's plan.

    Raises:
        ValueError: With the message of moby's driver, for example for a tag with an invalid template.
    """
    if log.driver == "none":
        return {"driver": "none"}
    if log.pipe:
        outlet = {"server": server(paths=(("fifo", log.pipe),)), "queue": queue(log.subject.config, patience=1)}
        return {"driver": "plugin", "cache": local.cache_plan(log), **outlet}
    return {"cache": local.cache_plan(log), **drivers[log.driver].plan(log)}
