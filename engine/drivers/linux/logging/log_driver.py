"""A log driver: the record that all parts of the engine know, and the plan for its writer."""

from collections.abc import Callable
from typing import Any

import msgspec

from engine.aggregates.container.log_options import LogDriver
from engine.drivers.interfaces.runtime import LogSpec


class LinuxLogDriver(msgspec.Struct, frozen=True):
    """A log driver on Linux.

    Attributes:
        record: The driver's name and its options.
        plan: Converts a container's log settings into plain values for the writer, whose module in supervisor/logs the
            value `driver` names. Raises ValueError with the message of moby's driver.
    """

    record: LogDriver
    plan: Callable[[LogSpec], dict[str, Any]]
