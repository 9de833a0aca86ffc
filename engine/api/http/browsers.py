"""Keeps web pages away from a tcp listener. Pure.

A page of any site can make the browser send requests to 127.0.0.1, and `POST /build?remote=...` needs no header that a
page cannot set. By changing the address of its own name (DNS rebinding), a page can also read the responses.
"""

import ipaddress

from werkzeug.datastructures import Headers

from engine.lib.errors import Reason, Rejected


def check(headers: Headers, *, any_name: bool) -> None:
    """Refuse a request that a web page may have made.

    Args:
        headers: The request's headers.
        any_name: Clients may know this host by a name, because its certificate proves the name or the administrator has
            chosen so.

    Raises:
        Rejected: The request comes from another origin, or names a host that a name server could redirect.
    """
    host = headers.get("Host", "")
    origin = headers.get("Origin")
    is_cross_origin = origin is not None and origin.partition("://")[2] != host
    if is_cross_origin or headers.get("Sec-Fetch-Site", "none") not in ("none", "same-origin"):
        raise Rejected(Reason.FORBIDDEN, "requests from web pages are not allowed")
    if not any_name and not cannot_be_rebound(host):
        remedy = "use an address or localhost (the Docker API also accepts names with TLS or --tls=false)"
        raise Rejected(Reason.FORBIDDEN, f"the host name {host} is not allowed: {remedy}")


def cannot_be_rebound(host: str) -> bool:
    """Return whether a Host header has an address or `localhost`, which no name server can redirect (RFC 6761)."""
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return name.lower() in ("", "localhost", "api.moby.localhost")
    return True
