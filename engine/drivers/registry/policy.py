"""How a registry may be reached: the order of endpoints, TLS, plain HTTP.

Uses the daemon's `registry-mirrors` and `insecure-registries` and the files of `certs.d`. Source: moby
daemon/pkg/registry (config.go, endpoint lookup; ReadCertsDirectory).
"""

import ipaddress
import os
import ssl
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Literal

import httpx
import msgspec

from engine.aggregates.values.image.reference import DEFAULT_DOMAIN
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.sockets.http_backend import Subnet
from engine.lib.tls.contexts import client_context

HUB_HOST = "registry-1.docker.io"
HUB_LOGIN_SERVERS = frozenset({"", DEFAULT_DOMAIN, "index.docker.io", HUB_HOST})
_LOOPBACK = ipaddress.ip_network("127.0.0.0/8")
_IPV6_LOOPBACK = ipaddress.ip_network("::1/128")
Capability = Literal["pull", "resolve", "push", "referrers"]
"""`pull`: content by its digest. `resolve`: tags, which need more trust."""
READING: frozenset[Capability] = frozenset({"pull", "resolve"})
EVERYTHING: frozenset[Capability] = frozenset({"pull", "resolve", "push"})


class RegistryPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The daemon's settings for registries.

    Attributes:
        mirrors: URLs that are tried first, only for docker.io.
        insecure: `host[:port]` or CIDR. 127.0.0.0/8 is always included.
        certs_dir: The folder with `<host[:port]>/{*.crt,*.cert,*.key}`.
    """

    mirrors: tuple[str, ...] = ()
    insecure: tuple[str, ...] = ()
    certs_dir: str = "/etc/docker/certs.d"
    user_agent: str = "docker/28.0.0 ishmael"


class TlsSettings(msgspec.Struct, frozen=True, kw_only=True):
    """A host's settings from `hosts.toml`. The paths in `clients` are a certificate and its key."""

    authorities: tuple[str, ...] = ()
    clients: tuple[tuple[str, str], ...] = ()
    skip_verify: bool = False


class Endpoint(msgspec.Struct, frozen=True, kw_only=True):
    """One address of a registry.

    Attributes:
        base: `https://registry-1.docker.io`, without a slash at the end.
        mirror: It is not the registry's own host, and never gets its credentials.
        namespace: The registry's domain, for a mirror that serves several; else "".
        is_anonymous: Its requests show no client certificate to any host.
    """

    base: str
    host: str
    verify: bool = True
    mirror: bool = False
    api_path: str = "/v2"
    namespace: str = ""
    capabilities: frozenset[Capability] = EVERYTHING
    headers: tuple[tuple[str, str], ...] = ()
    tls: TlsSettings = TlsSettings()
    is_anonymous: bool = False

    def serves(self, url: httpx.URL) -> bool:
        """Whether a URL has this endpoint's scheme, host and port, unlike that of a token server or a storage host."""
        base = httpx.URL(self.base)
        return (url.scheme, url.netloc) == (base.scheme, base.netloc)

    def url(self, path: str) -> str:
        """Return the URL for a path that begins with `/v2`."""
        url = self.base + (self.api_path + path.removeprefix("/v2") if path.startswith("/v2/") else path)
        return f"{url}{'&' if '?' in url else '?'}ns={self.namespace}" if self.namespace else url

    def repository(self, path: str) -> str:
        """Return this host's own name for a repository, which its tokens need in their scope.

        A mirror at `/v2/proxy` knows `library/alpine` as `proxy/library/alpine`.
        """
        requested = httpx.URL(self.url(f"/v2/{path}")).path
        return requested.removeprefix("/v2/") if requested.startswith("/v2/") else path


def endpoints(
    policy: RegistryPolicy, domain: str, accepts_insecure: Callable[[str], bool] | None = None
) -> tuple[Endpoint, ...]:
    """Return the endpoints for a repository of `domain`, in order: mirrors, HTTPS, and HTTP if it is insecure.

    A caller that resolves names passes `accepts_insecure`, which replaces `is_insecure`.
    """
    accepts_insecure = accepts_insecure or partial(is_insecure, policy)
    ordered = []
    if domain == DEFAULT_DOMAIN:
        for mirror in policy.mirrors:
            scheme, _, rest = mirror.rstrip("/").removesuffix("/v2").rpartition("://")
            host = rest.partition("/")[0]
            base = f"{scheme or 'https'}://{rest}"
            verify = not accepts_insecure(host)
            ordered.append(Endpoint(base=base, host=host, verify=verify, mirror=True, capabilities=READING))
    host = HUB_HOST if domain == DEFAULT_DOMAIN else domain
    insecure = accepts_insecure(host)
    ordered.append(Endpoint(base=f"https://{host}", host=host, verify=not insecure))
    if insecure:
        ordered.append(Endpoint(base=f"http://{host}", host=host, verify=False))
    return tuple(ordered)


def is_insecure(policy: RegistryPolicy, host: str) -> bool:
    """Return whether invalid certificates and plain HTTP are accepted. Only hosts.py resolves names for this."""
    name = host_name(host)
    if host in policy.insecure or name in policy.insecure or name == "localhost":
        return True
    try:
        address = ipaddress.ip_address(name.strip("[]"))
    except ValueError:
        return False
    return any(address in subnet for subnet in insecure_ranges(policy))


def trust_state(policy: RegistryPolicy, host: str) -> tuple[tuple[str, int], ...]:
    """Return a value that changes with a host's certificate files, so that they are read again, as moby does."""
    directory = os.path.join(policy.certs_dir, host)
    try:
        with os.scandir(directory) as entries:
            return tuple(sorted((entry.name, entry.stat().st_mtime_ns) for entry in entries))
    except OSError:
        return ()


def tls_context(policy: RegistryPolicy, host: str, *, verify: bool, with_clients: bool) -> ssl.SSLContext:
    """Return the TLS context for one host, with its certificates. Raises DriverError for inconsistent files."""
    context = client_context()
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    load_certificates(context, policy, host, with_clients=with_clients)
    return context


def has_copied_clients(policy: RegistryPolicy, host: str, registry: str) -> bool:
    """Return whether the client certificates in a host's folder are all copies of a registry's. Raises DriverError."""

    def certificates(folder: str) -> set[bytes]:
        return {path.read_bytes() for path in Path(policy.certs_dir, folder).glob("*.cert")}

    try:
        return certificates(host) <= certificates(registry)
    except OSError as error:
        raise _bad_certificates(str(error)) from error


def load_certificates(context: ssl.SSLContext, policy: RegistryPolicy, host: str, *, with_clients: bool) -> None:
    """Add the authorities in a host's folder, and on request its client certificates. Raises DriverError."""
    directory = os.path.join(policy.certs_dir, host)
    try:
        names = sorted(os.listdir(directory))
    except FileNotFoundError, NotADirectoryError:
        return
    if not with_clients:
        names = [name for name in names if name.endswith(".crt")]
    for name in names:
        path = os.path.join(directory, name)
        try:
            if name.endswith(".crt"):
                context.load_verify_locations(cafile=path)
            elif name.endswith(".cert"):
                _load_client_certificate(context, path, names)
            elif name.endswith(".key") and name[:-4] + ".cert" not in names:
                raise _bad_certificates(f"missing client certificate {name[:-4]}.cert for key {name}")
        except OSError as error:
            files = f"{path} or its key {name[:-5]}.key" if name.endswith(".cert") else path
            raise _bad_certificates(f"{files}: {error}") from error


def apply_settings(context: ssl.SSLContext, settings: TlsSettings) -> None:
    """Add the certificates that a `hosts.toml` names. Raises DriverError."""
    try:
        for path in settings.authorities:
            context.load_verify_locations(cafile=path)
        for path, key in settings.clients:
            context.load_cert_chain(path, key, password="")
    except OSError as error:
        raise _bad_certificates(f"{path}: {error}") from error


def _load_client_certificate(context: ssl.SSLContext, path: str, names: list[str]) -> None:
    key = os.path.basename(path)[:-5] + ".key"
    if key not in names:
        message = f"missing key {key} for client certificate {os.path.basename(path)}"
        raise _bad_certificates(message + ". CA certificates must use the extension .crt")
    context.load_cert_chain(path, os.path.join(os.path.dirname(path), key))


def _bad_certificates(message: str) -> DriverError:
    return DriverError("registry", message, kind=ErrorKind.INVALID)


def insecure_ranges(policy: RegistryPolicy) -> tuple[Subnet, ...]:
    configured = (ipaddress.ip_network(entry, strict=False) for entry in policy.insecure if "/" in entry)
    return (_LOOPBACK, _IPV6_LOOPBACK, *configured)


def host_name(host: str) -> str:
    name, colon, port = host.rpartition(":")
    return name if colon and port.isdecimal() else host
