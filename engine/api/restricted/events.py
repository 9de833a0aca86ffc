"""The messages of `/events` that a restricted socket shows. Pure."""

from msgspec.structs import replace

from engine.projections.events.messages import FeedMessage

_SHOWN = {
    "container": frozenset(
        {"create", "start", "restart", "pause", "unpause", "kill", "oom", "die", "stop", "destroy", "rename", "update"}
        | {"health_status: healthy", "health_status: unhealthy", "exec_die"}
    ),
    "image": frozenset({"create", "pull", "push", "load", "tag", "untag", "delete"}),
    "network": frozenset({"create", "connect", "disconnect", "destroy"}),
    "volume": frozenset({"create", "mount", "unmount", "destroy"}),
}
"""By type, the actions whose attributes are only labels, names, ids and numbers."""
_EXECS = ("exec_create", "exec_start")
_SHOWN_BY_NAME = ("service", "node")


def shown(message: FeedMessage) -> FeedMessage | None:
    """Return a message without what may be secret; None if it is not shown at all."""
    if message.action in _SHOWN.get(message.type, ()):
        return message
    action = message.action.partition(":")[0]
    if message.type == "container" and action in _EXECS:
        return replace(message, action=action)
    if message.type in _SHOWN_BY_NAME:
        return replace(message, details={"name": message.details.get("name", "")})
    return None
