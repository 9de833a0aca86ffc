"""Names what a request does, as `object.verb`: for rules of authorization, refusals and metrics. Pure.

The name follows from the route that the request matched, never from the text of its path. A new route has a name
without an entry here.
"""

from __future__ import annotations

import functools

PING = "system.ping"
UNKNOWN = "system.unknown"
"""The request matched no route."""
_IRREGULAR = {
    "GET _ping": PING,
    "GET version": "system.version",
    "GET info": "system.info",
    "GET events": "system.events",
    "GET health": "system.health",
    "POST auth": "system.login",
    "POST commit": "container.commit",
    "GET containers/archive": "container.copy-from",
    "PUT containers/archive": "container.copy-to",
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


@functools.cache
def action_of(method: str, route: str) -> str:
    """Return `container.stop` for `POST` and `/containers/<name>/stop`."""
    method = "GET" if method in ("HEAD", "OPTIONS") else method
    words = [word for word in route.split("/") if word and not word.startswith("<")]
    if irregular := _IRREGULAR.get(f"{method} {'/'.join(words)}"):
        return irregular
    plain = {"GET": "inspect" if "<" in route else "list", "DELETE": "remove"}.get(method, "update")
    verb = words[1] if words[1:] not in ([], ["json"]) else plain
    return f"{words[0].removesuffix('s')}.{verb}"
