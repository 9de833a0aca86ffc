"""Names what a request does, as `object.verb`: for rules of authorization, refusals and metrics. Pure.

The name follows from the route that the request matched, never from the text of its path. A new route has a name
without an entry here, but it needs one in risks.py.
"""

import functools
from collections.abc import Callable, Mapping
from typing import NamedTuple

PING = "system.ping"
UNKNOWN = "system.unknown"
"""The request matched no route."""
CREATE, HOST_USERNS = "container.create", "container.host-userns"
"""The second is needed in addition for `--userns=host` or `idmap`, if containers get a user namespace by default."""
INSPECT, CREATE_EXEC = "container.inspect", "container.exec"
EXEC_ACTIONS = frozenset({"exec.start", "exec.inspect", "exec.resize", "exec.kill"})
TASK_ACTIONS = EXEC_ACTIONS | {INSPECT, CREATE_EXEC}
SWARM_EXEC = "swarm.exec"
"""Needed in addition to each of `TASK_ACTIONS` that a manager forwards to a task's node.

It is not `task.exec`, because a rule for `task.*` allows only reading.
"""
_IRREGULAR = {
    "GET _ping": PING,
    "GET version": "system.version",
    "GET info": "system.info",
    "GET events": "system.events",
    "GET health": "system.health",
    "GET why": "system.why",
    "GET supervisor": "supervisor.inspect",
    "POST auth": "system.login",
    "POST commit": "container.commit",
    "GET containers/archive": "container.copy-from",
    "PUT containers/archive": "container.copy-to",
    "PUT containers/egress": "container.set-egress",
    "POST containers/checkpoints": "container.checkpoint",
    "DELETE containers/checkpoints": "container.checkpoint",
    "POST images/create": "image.pull",
    "GET images/get": "image.save",
    "POST build": "build.run",
    "POST grpc": "build.run",
    "POST session": "build.run",
    # Not `inspect`: these responses have join tokens and passwords.
    "GET swarm": "swarm.tokens",
    "GET plugins": "plugin.settings",
    "GET plugins/json": "plugin.settings",
}


class FurtherAction(NamedTuple):
    """An action that some parameters of a route need in addition to the route's own."""

    action: str
    description: str
    is_needed: Callable[[Mapping[str, str]], bool]


_USUAL_PS_ARGUMENTS = ("", "-ef", "aux")
FURTHER_ACTIONS = {
    "image.pull": FurtherAction("image.import", "without `fromImage`", lambda query: not query.get("fromImage")),
    "container.top": FurtherAction(
        "container.top-options",
        "with `ps_args` other than `-ef` and `aux`",
        lambda query: query.get("ps_args", "") not in _USUAL_PS_ARGUMENTS,
    ),
}


def further_action(action: str, query: Mapping[str, str]) -> str:
    """Return the action that a request needs because of its parameters; "" if there is none."""
    further = FURTHER_ACTIONS.get(action)
    return further.action if further is not None and further.is_needed(query) else ""


@functools.cache
def action_of(method: str, route: str) -> str:
    """Return `container.stop` for `POST` and `/containers/<name>/stop`."""
    method = "GET" if method in ("HEAD", "OPTIONS") else method
    segments = [segment for segment in route.split("/") if segment and not segment.startswith("<")]
    if irregular := _IRREGULAR.get(f"{method} {'/'.join(segments)}"):
        return irregular
    default_verb = {"GET": "inspect" if "<" in route else "list", "DELETE": "remove"}.get(method, "update")
    verb = segments[1] if segments[1:] not in ([], ["json"]) else default_verb
    return f"{segments[0].removesuffix('s')}.{verb}"
