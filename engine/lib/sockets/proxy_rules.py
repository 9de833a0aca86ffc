"""Chooses the proxy of a request from HTTP_PROXY, HTTPS_PROXY and NO_PROXY, as Docker does.

Source: golang.org/x/net/http/httpproxy.
"""

import ipaddress
from collections.abc import Mapping
from contextlib import suppress

_DEFAULT_PORTS = {"http": 80, "https": 443}
_Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def proxy_for(scheme: str, host: str, port: int | None, environment: Mapping[str, str]) -> str:
    """Return the URL of the proxy, or "" for a direct connection. Loopback is never reached through a proxy.

    Args:
        scheme: The scheme of the target's URL.
        host: A name or an IP address, without brackets.
        port: None for the scheme's default.
        environment: The environment, with `http_proxy`, `https_proxy` and `no_proxy`, in lower or upper case.
    """
    if scheme not in _DEFAULT_PORTS:
        return ""
    proxy = _variable(environment, f"{scheme}_proxy")
    host = host.lower()
    address = _address(host)
    if not proxy or host == "localhost" or (address is not None and address.is_loopback):
        return ""
    exceptions = (entry.strip() for entry in _variable(environment, "no_proxy").lower().split(","))
    if any(_matches(entry, host, port or _DEFAULT_PORTS[scheme]) for entry in exceptions if entry):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def _variable(environment: Mapping[str, str], name: str) -> str:
    return environment.get(name.upper()) or environment.get(name) or ""


def _matches(entry: str, host: str, port: int) -> bool:
    # An entry is `*`, a subnet, or an address or a domain with an optional port. A leading dot means subdomains.
    if entry == "*":
        return True
    address = _address(host)
    with suppress(ValueError):
        subnet = ipaddress.ip_network(entry, strict=False)
        return address is not None and address in subnet
    pattern, colon, entry_port = entry.rpartition(":")
    if not colon:
        pattern = entry
    elif entry_port not in ("", str(port)):
        return False
    if address is not None:
        return address == _address(pattern.strip("[]"))
    if pattern.startswith((".", "*.")):
        return host.endswith(pattern.removeprefix("*"))
    return bool(pattern) and (host == pattern or host.endswith(f".{pattern}"))


def _address(host: str) -> _Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
