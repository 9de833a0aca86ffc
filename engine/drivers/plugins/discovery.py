"""Finds the address of a plugin in its file: `NAME.sock`, `NAME.spec` or `NAME.json`, also in a folder `NAME`.

Source: moby pkg/plugins/discovery.go.
"""

import ssl
from collections.abc import Iterable
from pathlib import Path

import msgspec

from engine.lib.errors import DriverError
from engine.lib.gocompat import json_matching, regexp
from engine.lib.tls.contexts import client_context

_NAME = regexp.compile(r"[\w][\w.-]{0,200}")
"""Clients choose the name, so it must not lead to a socket elsewhere."""
FILE_BYTES_MAX = 1 << 16


class _Tls(msgspec.Struct, frozen=True, rename="pascal"):
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    insecure_skip_verify: bool = False


class _Spec(msgspec.Struct, frozen=True, rename="pascal"):
    addr: str
    tls_config: _Tls | None = None


def discover(name: str, folders: Iterable[str]) -> tuple[str, ssl.SSLContext | None] | None:
    """Return address and TLS settings, or None if there is no such plugin. Raises DriverError for an invalid file."""
    if not _NAME.fullmatch(name):
        return None
    for folder in (candidate for parent in folders for candidate in (Path(parent), Path(parent, name))):
        if (folder / f"{name}.sock").is_socket():
            return f"unix://{folder}/{name}.sock", None
        for path in filter(Path.is_file, (folder / f"{name}.spec", folder / f"{name}.json")):
            try:
                return _read(path)
            except (OSError, ValueError, RecursionError, msgspec.MsgspecError) as error:
                raise DriverError("find plugin", f"invalid plugin file {path}: {error}") from error
    return None


def _read(path: Path) -> tuple[str, ssl.SSLContext | None]:
    with path.open() as file:
        text = file.read(FILE_BYTES_MAX).strip()
    spec = _Spec(text) if path.suffix == ".spec" else json_matching.decode(text, _Spec)
    scheme, _, rest = spec.addr.partition("://")
    if scheme not in ("unix", "tcp", "http", "https"):
        raise ValueError("unknown protocol")
    if scheme != "https":
        return spec.addr if scheme == "unix" else f"http://{rest}", None
    tls = spec.tls_config or _Tls()
    context = client_context(tls.ca_file or None)
    if tls.insecure_skip_verify:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if tls.cert_file:
        context.load_cert_chain(tls.cert_file, tls.key_file, password="")
    return spec.addr, context
