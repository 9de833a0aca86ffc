"""The paths of log files that can be read back. They are Docker's paths."""

import msgspec


class LogFile(msgspec.Struct, frozen=True, kw_only=True):
    """The file to which a container's log is currently written, in the format `json-file` or `local`.

    Rotated files are in the same folder, with suffixes such as `.1` and `.2.gz`.
    """

    format: str
    path: str


def log_file(driver: str, *, cached: bool, folder: str, container_id: str) -> LogFile | None:
    """Return the file from which a container's log can be read back, or None if there is none.

    The drivers `json-file` and `local` write their own file. For any other driver, the result is the engine's local
    copy of the log, provided that `cached` is true.
    """
    if driver == "json-file":
        return LogFile(format="json-file", path=f"{folder}/{container_id}-json.log")
    if driver == "local":
        return LogFile(format="local", path=f"{folder}/local-logs/container.log")
    if cached:
        return LogFile(format="local", path=f"{folder}/container-cached.log")
    return None
