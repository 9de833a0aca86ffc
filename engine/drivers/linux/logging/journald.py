"""The driver journald: the fields of a container's entries in the journal (linux/supervisor/logs/journald.py)."""

from typing import Any

from engine.aggregates.container import log_options
from engine.aggregates.values.logging.subject import SHORT, attributes, tag
from engine.drivers.interfaces.runtime import LogSpec
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.drivers.linux.logging.servers import queue, server

SOCKET = "/run/systemd/journal/socket"


def plan(log: LogSpec) -> dict[str, Any]:
    subject = log.subject
    tagged = tag(subject)
    return {
        "driver": "journald",
        "server": server(paths=(("unixgram", SOCKET),)),
        "queue": queue(subject.config, patience=2),
        "absent": "journald is not enabled on this host",
        "fields": {
            "CONTAINER_ID": subject.container_id[:SHORT],
            "CONTAINER_ID_FULL": subject.container_id,
            "CONTAINER_NAME": subject.name,
            "CONTAINER_TAG": tagged,
            "IMAGE_NAME": subject.image_name,
            "SYSLOG_IDENTIFIER": tagged,
            **{name: value for name, value in attributes(subject, field_name).items() if name},
        },
    }


JOURNALD = LinuxLogDriver(log_options.JOURNALD, plan)


def field_name(text: str) -> str:
    """Convert to a valid field name: capitals, digits and underscores, without an underscore at the start."""
    return "".join(letter.upper() if letter.isascii() and letter.isalnum() else "_" for letter in text).lstrip("_")
