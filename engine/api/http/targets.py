"""The limits and the clean form of a request's path and parameters. They are checked before anything is routed.

Lengths count bytes as they were sent, with their escapes.
"""

from urllib.parse import quote

from engine.lib.gocompat import slash_paths

PATH_BYTES_MAX = 16 << 10
PARAMETERS_MAX = 4096
PARAMETER_BYTES_MAX = 16 << 10
"""The size of a name with its value. A path of 4,096 bytes fits, even if each of them is escaped."""
_LONG_PARAMETERS = {
    b"buildargs": 512 << 10,
    b"labels": 512 << 10,
    b"filters": 256 << 10,
    b"cachefrom": 64 << 10,
    b"changes": 64 << 10,
    b"comment": 64 << 10,
    b"message": 64 << 10,
}
_SHOWN_NAME_BYTES = 64


def excess_of(path: bytes, query: bytes) -> str:
    """Return a message about the limit that a request exceeds; "" if there is none."""
    if len(path) > PATH_BYTES_MAX:
        return f"the request's path is longer than {PATH_BYTES_MAX} bytes"
    if query.count(b"&") >= PARAMETERS_MAX:
        return f"the request has more than {PARAMETERS_MAX} parameters"
    if len(query) <= PARAMETER_BYTES_MAX:
        return ""
    lengths: dict[bytes, int] = {}
    for parameter in query.split(b"&"):
        name = parameter.partition(b"=")[0]
        # A long parameter may be repeated, but its values share the limit.
        lengths[name] = len(parameter) + (lengths.get(name, 0) if name in _LONG_PARAMETERS else 0)
        limit = _LONG_PARAMETERS.get(name, PARAMETER_BYTES_MAX)
        if lengths[name] > limit:
            return f"the parameter {name[:_SHOWN_NAME_BYTES].decode(errors='replace')} is longer than {limit} bytes"
    return ""


def clean_target(path: str, query: bytes) -> str:
    """Return where a request is redirected if its decoded path has `//`, `.` or `..`; "" if the path is clean.

    docker-py relies on this for a name as the API returns it: `/containers//web/json`. The request is not served under
    the clean path, so that a proxy that filters paths sees the one that is served. Source: gorilla/mux `cleanPath`.
    """
    if "//" not in path and "/." not in path:
        return ""
    clean = slash_paths.clean(path)
    if path.endswith("/") and clean != "/":
        clean += "/"
    if clean == path:
        return ""
    return quote(clean, safe="/:@") + (f"?{quote(query, safe='%&=+')}" if query else "")
