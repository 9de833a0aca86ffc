"""Reads `certs.d/HOST/hosts.toml`, which names the mirrors and the server of any registry, with their TLS settings.

Source: containerd docs/hosts.md.
"""

import os
import tomllib
from urllib.parse import urlsplit

import msgspec

from engine.drivers.registry.policy import EVERYTHING, HUB_HOST, Capability, Endpoint, TlsSettings
from engine.lib.errors import DriverError, ErrorKind


class _Host(msgspec.Struct, kw_only=True):
    capabilities: tuple[Capability, ...] = ()
    ca: str | tuple[str, ...] = ()
    client: str | tuple[str | tuple[str, ...], ...] = ()
    """One file with certificate and key, or a list of such files and of pairs of files."""
    skip_verify: bool = False
    header: dict[str, str | tuple[str, ...]] = {}
    override_path: bool = False


class _File(_Host, kw_only=True):
    server: str = ""
    host: dict[str, _Host] = {}


def read_hosts_file(certs_dir: str, domain: str) -> tuple[Endpoint, ...]:
    """Return the mirrors of a registry in order, and then its server; nothing if it has no such file.

    Raises:
        DriverError: The file is unreadable or invalid.
    """
    name, colon, port = domain.rpartition(":")
    names = (*([f"{name}_{port}_"] if colon else ()), domain, "_default")
    folder = next((path for name in names if os.path.isdir(path := os.path.join(certs_dir, name))), None)
    if folder is None:
        return ()
    path = os.path.join(folder, "hosts.toml")
    own_host = HUB_HOST if domain == "docker.io" else domain
    try:
        with open(path, "rb") as stream:
            file = msgspec.convert(tomllib.load(stream), _File)
        hosts = (*file.host.items(), (file.server or own_host, file))
        return tuple(_endpoint(url, settings, folder, domain, own_host) for url, settings in hosts)
    except FileNotFoundError:
        return ()
    except (OSError, ValueError, msgspec.ValidationError) as error:
        raise DriverError("registry", f"invalid {path}: {error}", kind=ErrorKind.INVALID) from error


def _endpoint(url: str, settings: _Host, folder: str, domain: str, own_host: str) -> Endpoint:
    parts = urlsplit(url if "://" in url else f"https://{url}")
    if parts.scheme not in ("http", "https") or not parts.netloc:
        raise ValueError(f"{url!r} is not an HTTP or HTTPS address")
    host = HUB_HOST if parts.netloc == "docker.io" else parts.netloc
    api_path = parts.path.rstrip("/")
    if not settings.override_path and not api_path.endswith("/v2"):
        api_path += "/v2"
    pairs = [_listed(entry) for entry in _listed(settings.client)]
    if not all(1 <= len(pair) <= 2 for pair in pairs):
        raise ValueError("an entry of `client` must name one or two files")
    return Endpoint(
        base=f"{parts.scheme}://{host}",
        host=host,
        mirror=host != own_host,
        api_path=api_path,
        namespace=domain if host != own_host else "",
        capabilities=frozenset(settings.capabilities) or EVERYTHING,
        headers=tuple((name, ", ".join(_listed(value))) for name, value in settings.header.items()),
        tls=TlsSettings(
            authorities=tuple(os.path.join(folder, name) for name in _listed(settings.ca)),
            clients=tuple((os.path.join(folder, pair[0]), os.path.join(folder, pair[-1] or pair[0])) for pair in pairs),
            skip_verify=settings.skip_verify,
        ),
    )


def _listed[T](value: str | tuple[T, ...]) -> tuple[str | T, ...]:
    return (value,) if isinstance(value, str) else value
