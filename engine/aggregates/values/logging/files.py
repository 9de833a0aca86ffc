"""The paths of log files that can be read back. They are Docker's paths."""

from __future__ import annotations

import msgspec


class LogFile(msgspec.Struct, frozen=True, kw_only=True):
    """The newest file of a log, in the format `json-file` or `local`. Rotated ones are beside it as `.1`, `.2.gz`."""

    format: str
    path: str


def log_file(driver: str, *, cached: bool, folder: str, container_id: str) -> LogFile | None:
    """Return a driver's own log file, or else the engine's cache if there is one (`cached`), or else None."""
    if driver == "json-file":
        return LogFile(format="json-file", path=f"{folder}/{container_id}-json.log")
    if driver == "local":
        return LogFile(format="local", path=f"{folder}/local-logs/container.log")
    if cached:
        return LogFile(format="local", path=f"{folder}/container-cached.log")
    return None
