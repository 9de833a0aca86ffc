"""Parses the `WWW-Authenticate` headers of a registry. Source: RFC 9110, section 11."""

from collections.abc import Mapping

import httpx
import msgspec

from engine.lib.errors import DriverError
from engine.lib.gocompat import regexp

CHALLENGES_LENGTH_MAX = 16 << 10
_PARAMETER = regexp.compile(r'([a-zA-Z0-9_-]+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,]+))')


class Challenge(msgspec.Struct, frozen=True, kw_only=True):
    """One `WWW-Authenticate` header. The scheme is in lower case."""

    scheme: str
    parameters: Mapping[str, str] = {}


def challenges(response: httpx.Response) -> tuple[Challenge, ...]:
    """Return the challenges of a response. Registries send each in a header of its own.

    Raises:
        DriverError: The headers are too long.
    """
    headers = response.headers.get_list("www-authenticate")
    if sum(map(len, headers)) > CHALLENGES_LENGTH_MAX:
        raise DriverError("registry", f"the registry's WWW-Authenticate is longer than {CHALLENGES_LENGTH_MAX} bytes")
    parsed = []
    for header in headers:
        scheme, _, rest = header.strip().partition(" ")
        parameters = {match[1].lower(): match[2] or match[3] for match in _PARAMETER.finditer(rest)}
        parsed.append(Challenge(scheme=scheme.lower(), parameters=parameters))
    return tuple(parsed)
