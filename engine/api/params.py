"""The parts of a request besides its body: query parameters, the client, and registry credentials.

Source: moby daemon/server/httputils/form.go, api/pkg/authconfig.
"""

import base64
import binascii
from collections.abc import Mapping, Sequence
from typing import cast, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.values.image.platform import Platform
from engine.api.http.peer import Peer
from engine.api.http.request import EngineRequest
from engine.drivers.interfaces.registry import Credentials
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import json_matching, regexp, timestamps
from engine.operations import filters

_FALSE_VALUES = frozenset({"", "0", "no", "false", "none"})


class Query:
    """The query string, parsed by Docker's rules. Unknown keys are ignored, as in dockerd."""

    def __init__(self, values: Mapping[str, Sequence[str]]) -> None:
        self._values = values

    @classmethod
    def of(cls, request: EngineRequest) -> Query:
        """Return a request's query.

        Raises:
            Rejected: It has a zero byte, at which the kernel ends every path and argument.
        """
        values = dict(request.args.lists())
        for key, texts in values.items():
            if any("\0" in text for text in texts):
                raise Rejected(Reason.INVALID, f"the parameter {key} contains a zero byte: invalid argument")
        return cls(values)

    def __contains__(self, key: str) -> bool:
        return key in self._values

    def text(self, key: str, default: str = "") -> str:
        """Return the first value."""
        values = self._values.get(key)
        return values[0] if values else default

    def all(self, key: str) -> tuple[str, ...]:
        """Return all values of a repeated key, in order."""
        return tuple(self._values.get(key, ()))

    def flag(self, key: str, *, default: bool = False) -> bool:
        """Return False for "", 0, no, false and none in any case, and True for every other value."""
        if key not in self._values:
            return default
        return self.text(key).strip().lower() not in _FALSE_VALUES

    def integer(self, key: str, default: int | None = None) -> int | None:
        """Return a decimal number; the default if it is missing or empty.

        Raises:
            Rejected: With the messages of Go's strconv.ParseInt.
        """
        text = self.text(key)
        if not text:
            return default
        if not regexp.fullmatch(r"[+-]?[0-9]+", text):
            raise Rejected(Reason.INVALID, f'strconv.ParseInt: parsing "{text}": invalid syntax')
        number = int(text) if len(text) <= 20 else 2**64
        if not -(2**63) <= number < 2**63:
            raise Rejected(Reason.INVALID, f'strconv.ParseInt: parsing "{text}": value out of range')
        return number

    def timestamp_ns(self, key: str, *, now_ns: int) -> int | None:
        """Return a bound of a range of time in UTC nanoseconds; None if there is none."""
        text = self.text(key)
        try:
            return timestamps.bound_ns(text, now_ns=now_ns) if text else None
        except ValueError as error:
            raise Rejected(Reason.INVALID, f'invalid value for "{key}": invalid timestamp "{text}": {error}') from error

    def object_version(self, kind: str) -> int:
        """Return the version of a swarm's object on which an update is based.

        Raises:
            Rejected: It is missing or not a number.
        """
        text = self.text("version")
        if not regexp.fullmatch(r"[0-9]{1,19}", text):
            message = f"invalid {kind} version '{text}': strconv.ParseUint: parsing \"{text}\": invalid syntax"
            raise Rejected(Reason.INVALID, message)
        return int(text)

    def filters(self) -> filters.Filters:
        return filters.parse(self.text("filters"))


def file_path(request: EngineRequest) -> str:
    """Return the parameter `path` with its exact bytes, because file names need not be UTF-8. Raises as `Query.of`."""
    return request.exact_args["path"] if "path" in Query.of(request) else ""


def cause_of(request: EngineRequest) -> Cause:
    """Return who made this request, for its events."""
    peer = cast("Peer | None", request.state.get("peer"))
    headers = request.headers
    return Cause(
        actor=peer.actor_for(headers.get("X-Forwarded-For", ""), headers.get("User-Agent", "")) if peer else "api",
        correlation=cast(str, request.state["correlation"]),
        causation=f"{request.method} {request.path}",
    )


class _PlatformParameter(msgspec.Struct, frozen=True):
    os: str = ""
    architecture: str = ""
    variant: str = ""


def decode_platform(text: str) -> Platform:
    """Parse the JSON form of the parameter `platform`: `{"os":"linux","architecture":"arm64"}`.

    Pull, import, create and build have the form `linux/arm64` instead.

    Raises:
        Rejected: With the messages of moby's httputils.DecodePlatform.
    """
    try:
        fields = json_matching.decode(text, _PlatformParameter)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"failed to parse platform: {error}") from error
    if not fields.os or not fields.architecture:
        raise Rejected(Reason.INVALID, "both OS and Architecture must be provided")
    return Platform(os=fields.os, architecture=fields.architecture, variant=fields.variant).normalized


def credentials_of(request: EngineRequest) -> Credentials | None:
    """Decode X-Registry-Auth, base64url of Docker's AuthConfig JSON; None if it is missing or empty.

    Raises:
        Rejected: It cannot be decoded.
    """
    return decode_credentials(request.headers.get("X-Registry-Auth", ""))


def optional_credentials(request: EngineRequest) -> Credentials | None:
    """Like `credentials_of`, but invalid credentials count as none, as in moby for requests that may need none.

    The result includes the `X-Meta-` headers, which the client wants to be sent to the registry.
    """
    try:
        credentials = credentials_of(request)
    except Rejected:
        credentials = None
    meta = {name: value for name, value in request.headers.items() if name.startswith("X-Meta-")}
    return replace(credentials or Credentials(), meta=meta) if meta else credentials


def decode_credentials(encoded: str) -> Credentials | None:
    """Decode the header's value. Old clients send standard base64, or leave out the padding."""
    if not encoded:
        return None
    urlsafe = encoded.replace("+", "-").replace("/", "_").rstrip("=")
    try:
        decoded = base64.b64decode(urlsafe + "=" * (-len(urlsafe) % 4), altchars=b"-_", validate=True)
        auth = json_matching.decode(decoded, _AuthConfig)
        credentials = auth.credentials()
    except (binascii.Error, msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Rejected(Reason.INVALID, "invalid X-Registry-Auth header: not base64url of JSON") from error
    # the CLI sends `{}` for anonymous access
    return None if auth == _AuthConfig(serveraddress=auth.serveraddress) else credentials


def credentials_by_registry(request: EngineRequest) -> Mapping[str, Credentials]:
    """Decode X-Registry-Config: credentials by registry. An invalid header counts as none, as in moby."""
    encoded = request.headers.get("X-Registry-Config", "").replace("+", "-").replace("/", "_").rstrip("=")
    if not encoded:
        return {}
    try:
        return credentials_from(base64.b64decode(encoded + "=" * (-len(encoded) % 4), altchars=b"-_"))
    except binascii.Error, msgspec.MsgspecError, ValueError, RecursionError:
        return {}


def credentials_from(document: bytes) -> Mapping[str, Credentials]:
    """Decode Docker's AuthConfigs, by registry. Raises msgspec.MsgspecError or ValueError."""
    configs = json_matching.decode(document, dict[str, _AuthConfig])
    return {registry: config.credentials() for registry, config in configs.items()}


class _AuthConfig(msgspec.Struct, frozen=True, kw_only=True):
    username: str | None = None
    password: str | None = None
    auth: str | None = None
    serveraddress: str | None = None
    identitytoken: str | None = None
    registrytoken: str | None = None

    @override
    def __repr__(self) -> str:
        return "AuthConfig(***)"

    def credentials(self) -> Credentials:
        username = self.username or ""
        password = self.password or ""
        if self.auth and not username:
            username, _, password = base64.b64decode(self.auth).decode().partition(":")
        return Credentials(
            username=username,
            password=password,
            identity_token=self.identitytoken or "",
            registry_token=self.registrytoken or "",
        )
