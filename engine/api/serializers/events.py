"""Messages of `/events` in Docker's format, and their filters.

Source: moby daemon/events/filter.go; Engine API `EventMessage`; old keys for clients before 1.52.
"""

from typing import Any

from msgspec.structs import replace

from engine.aggregates.values.image.reference import familiar_name
from engine.operations.filters import Filters
from engine.projections.events.messages import FeedMessage
from engine.version import ApiVersion

BY_NAME = ("daemon", "container", "plugin", "volume", "network", "service", "node", "secret", "config")
WITH_DETAIL = frozenset({"health_status", "exec_create", "exec_start"})
IMAGE_CREATE_SINCE = (1, 46)
RESTARTING_SINCE = (1, 57)


def message(item: FeedMessage, api_version: ApiVersion) -> dict[str, Any]:
    """Return one message. Before 1.52 it has `status`, `id` and `from`, without which older CLIs crash."""
    if api_version < RESTARTING_SINCE and "restarting" in item.details:
        item = replace(item, details={name: value for name, value in item.details.items() if name != "restarting"})
    legacy_fields: dict[str, Any] = {}
    if api_version < (1, 52) and item.type in ("container", "image"):
        legacy_fields = {"status": item.action, "id": item.actor_id}
        if item.type == "container":
            legacy_fields["from"] = item.details.get("image", "")
    return {
        **legacy_fields,
        "Type": item.type,
        "Action": item.action,
        "Actor": {"ID": item.actor_id, "Attributes": item.attributes},
        "scope": item.scope,
        "time": item.time_ns // 1_000_000_000,
        "timeNano": item.time_ns,
    }


def matches(item: FeedMessage, filters: Filters, api_version: ApiVersion) -> bool:
    """Whether a message passes all filters."""
    if item.type == "image" and item.action == "create" and api_version < IMAGE_CREATE_SINCE:
        return False
    if not filters.values:
        return True
    return (
        _matches_event(item, filters)
        and filters.exact("type", item.type)
        and filters.exact("scope", item.scope)
        and all(_matches_name(item, filters, key) for key in BY_NAME)
        and _matches_image(item, filters)
        and filters.labels("label", item.attributes)
    )


def _matches_event(item: FeedMessage, filters: Filters) -> bool:
    """`event=health_status` matches every `health_status: ...`."""
    if WITH_DETAIL.intersection(filters.get("event")):
        return filters.prefix("event", item.action)
    return filters.exact("event", item.action)


def _matches_name(item: FeedMessage, filters: Filters, key: str) -> bool:
    return filters.prefix(key, item.actor_id) or filters.prefix(key, item.details.get("name", ""))


def _matches_image(item: FeedMessage, filters: Filters) -> bool:
    """Match messages of an image, and of containers made from it, with or without the tag."""
    if "image" not in filters:
        return True
    name = item.details.get("name" if item.type == "image" else "image", "")
    return any(
        filters.exact("image", text)
        for text in (item.actor_id, name, familiar_name(item.actor_id), familiar_name(name))
    )
