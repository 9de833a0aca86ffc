"""The tables of docs/guides/auditing.md. Each class is a row, and its fields are the columns.

Times are UTC in SQLite's format. Lists and dictionaries are stored as JSON.
"""

from typing import Any

import msgspec


class RequestRow(msgspec.Struct, kw_only=True):
    """A request from outside the engine."""

    id: int
    time: str
    person: str
    actor: str
    action: str | None = None
    refusal: str | None = None
    correlation: str


class BuildRow(msgspec.Struct, kw_only=True):
    """A build. `steps` counts those that have a result, including the cached ones."""

    id: str
    names: list[str]
    status: str = "running"
    steps: int = 0
    cached_steps: int = 0
    error: str | None = None
    started_at: str
    started_by: int | None
    ended_at: str | None = None


class ImageRow(msgspec.Struct, kw_only=True):
    """A row of the table `images`.

    If an image was removed and added again, its time and origin are those of the latest addition.
    """

    id: str
    names: list[str] = []
    origin: str
    platform: str
    size_bytes: int
    build_id: str | None = None
    added_at: str
    added_by: int | None
    removed_at: str | None = None
    removed_by: int | None = None


class ContainerRow(msgspec.Struct, kw_only=True):
    """A container, with its latest name and status."""

    id: str
    name: str
    image: str
    image_id: str
    command: str
    user: str
    privileged: bool
    network_mode: str
    mounts: list[dict[str, Any]]
    labels: dict[str, str]
    status: str = "created"
    created_at: str
    created_by: int | None
    removed_at: str | None = None
    removed_by: int | None = None


class RunRow(msgspec.Struct, kw_only=True):
    """One start of a container. A start that failed has an end and an error, but no `started_at`."""

    id: int
    container_id: str
    number: int
    started_at: str | None = None
    started_by: int | None
    ended_at: str | None = None
    ended_by: int | None = None
    exit_code: int | None = None
    oom_killed: bool = False
    error: str | None = None


class TaskRow(msgspec.Struct, kw_only=True):
    """A task of a swarm. `reason` says why it was created."""

    id: str
    service: str
    slot: str
    node: str | None
    image: str
    desired_state: str
    state: str
    reason: str
    exit_code: int | None
    error: str | None
    container_id: str | None
    created_at: str


class EventRow(msgspec.Struct, kw_only=True):
    """An event, with references to its request and its object."""

    id: int
    log: str
    position: int
    time: str
    stream: str
    name: str
    summary: str
    actor: str
    correlation: str
    causation: str | None
    request_id: int | None
    container_id: str | None
    image_id: str | None
    build_id: str | None
    task_id: str | None
    data: dict[str, Any]


ROW_TYPES: dict[str, type[msgspec.Struct]] = {
    "requests": RequestRow,
    "builds": BuildRow,
    "images": ImageRow,
    "containers": ContainerRow,
    "runs": RunRow,
    "tasks": TaskRow,
    "events": EventRow,
}
"""The row types by table. A table refers only to those before it."""

SEARCHABLE_COLUMNS = {
    "requests": ("person", "actor", "action", "refusal"),
    "builds": ("names", "error"),
    "images": ("names", "origin"),
    "containers": ("name", "image", "command", "mounts", "labels"),
    "tasks": ("service", "node", "image", "reason", "error"),
    "events": ("name", "summary", "actor", "data"),
}


def referenced_table(column: str) -> str | None:
    """Return the table of which a column is a foreign key, if it is one."""
    if column.endswith("_by"):
        return "requests"
    return f"{column.removesuffix('_id')}s" if column.endswith("_id") else None
