"""The actions that a restricted socket can allow, each with its parameters, filters and shown fields. Pure."""

from collections.abc import Iterable
from fnmatch import fnmatchcase  # noqa: TID251 - the administrator's patterns, on the engine's own names
from typing import NamedTuple

from engine.api.actions import PING
from engine.api.restricted import fields
from engine.api.risks import RISKS
from engine.config.daemon import ConfigError
from engine.config.sockets import READ_ONLY, SocketConfig


class Grant(NamedTuple):
    """How a restricted socket serves an action. Names are separated by spaces.

    Attributes:
        shape: The shape of the response. None if it is no JSON document, and is passed on as it is.
        parameters: The query parameters that a request may have, besides `filters`.
        filters: The allowed filters. They must test only what is shown, or a client could guess the rest with them.
    """

    shape: fields.Shape | None = None
    parameters: str = ""
    filters: str = ""


EVENTS, LOGS = "system.events", "container.logs"
_READS = {
    PING: Grant(),
    "system.version": Grant(fields.VERSION),
    "system.info": Grant(fields.INFO),
    # The route applies restricted/events.py, because that must come before the filters.
    EVENTS: Grant(None, "since until", "type event scope label container image network volume service node"),
    "container.list": Grant(
        fields.CONTAINER_SUMMARY,
        "all limit size trunc_cmd",  # docker-py sends the last one, which no engine reads
        "ancestor before exited expose health id is-task isolation label name network publish since status volume",
    ),
    "container.inspect": Grant(fields.CONTAINER, "size"),
    "container.stats": Grant(None, "stream one-shot"),
    "image.list": Grant(
        fields.IMAGE_SUMMARY,
        "all digests manifests only_ids shared-size",
        "before dangling label reference since until",
    ),
    "image.inspect": Grant(fields.IMAGE, "manifests platform"),
    "network.list": Grant(fields.NETWORK, "", "dangling driver id label name scope type"),
    "network.inspect": Grant(fields.NETWORK, "scope verbose"),
    "volume.list": Grant(fields.VOLUMES, "", "dangling driver label name"),
    "volume.inspect": Grant(fields.VOLUME),
    "service.list": Grant(fields.SERVICE, "status", "id label mode name"),
    "service.inspect": Grant(fields.SERVICE, "insertDefaults"),
    "task.list": Grant(fields.TASK, "", "_up-to-date desired-state id label name node service"),
    "task.inspect": Grant(fields.TASK),
    "node.list": Grant(fields.NODE, "", "id label membership name node.label role"),
    "node.inspect": Grant(fields.NODE),
}
READ_ONLY_ACTIONS = frozenset(_READS)
GRANTS = {
    **_READS,
    LOGS: Grant(None, "follow since stderr stdout tail timestamps until"),  # `details` can show the environment
    "container.start": Grant(),
    "container.stop": Grant(None, "signal t"),
    "container.restart": Grant(None, "signal t"),
    "container.kill": Grant(None, "signal"),
    "container.pause": Grant(),
    "container.unpause": Grant(),
    "container.wait": Grant(None, "condition"),  # The route hides the error, because its response is a stream.
}


def check_sockets(sockets: Iterable[SocketConfig]) -> None:
    """Raise ConfigError as `allowed_actions` does."""
    for socket in sockets:
        allowed_actions(socket)


def allowed_actions(socket: SocketConfig) -> frozenset[str]:
    """Return the actions that a socket allows. Every client begins with a ping, so that is always one of them.

    Raises:
        ConfigError: A pattern matches no action, or the socket would allow an action that is not in GRANTS.
    """
    actions = _matching(socket.allow, socket.path) - _matching(socket.deny, socket.path)
    if excess := sorted(actions - GRANTS.keys()):
        raise ConfigError(f"invalid sockets: {socket.path} cannot allow {', '.join(excess)}")
    return frozenset({PING, *actions})


def _matching(patterns: Iterable[str], path: str) -> set[str]:
    actions: set[str] = set()
    for pattern in patterns:
        matches = READ_ONLY_ACTIONS if pattern == READ_ONLY else {name for name in RISKS if fnmatchcase(name, pattern)}
        if not matches:
            raise ConfigError(f"invalid sockets: no action matches {pattern} of {path}")
        actions |= matches
    return actions
