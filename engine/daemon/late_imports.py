"""Imports at first use what most engines never use.

Quart imports templates, a test client, a development server and a second event loop's server, which together take a
tenth of a second and 7 MiB at each start. HTTP/2, DNS, D-Bus and tracked flows are needed only on some hosts.

While the engine is imported, these modules are replaced by stand-ins that import them when they are needed.
Python 3.15 can do this itself (PEP 810).
"""

from __future__ import annotations

import importlib
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import ModuleType
from typing import Any

_compile = re.compile
_TEMPLATES = "render_template render_template_string stream_template stream_template_string Environment"
RARELY_USED = {
    "engine.api.http.http2": "Http2Requests",
    "engine.http2.connection": "ByteStream Stream",
    "engine.drivers.linux.runtime.systemd": "",
    "pyroute2.netlink.nfnetlink.nfctsocket": "",
    "pyroute2.netlink.rt_files": "NlProtosFile",
    "multiprocessing": "Pipe Process Queue",
    "trio._dtls": "DTLSChannel DTLSChannelStatistics DTLSEndpoint",
    "aiofiles": "open",
    "aiofiles.base": "AiofilesContextManager",
    "aiofiles.threadpool.binary": "AsyncBufferedIOBase",
    "quart_trio.testing": "TrioClient TrioTestApp",
    "flask.cli": "AppGroup",
    "flask.templating": f"{_TEMPLATES} DispatchingJinjaLoader _default_template_ctx_processor",
    "quart.templating": f"{_TEMPLATES} _default_template_ctx_processor",
    "jinja2": "BaseLoader FileSystemLoader Template",
    "http.cookiejar": "CookieJar",
    "hypercorn.asyncio": "serve",
    "hypercorn.trio.run": "worker_serve",
    "hypercorn.protocol.h2": "H2Protocol",
    "hypercorn.protocol.ws_stream": "WSStream",
    "werkzeug.serving": "run_simple is_running_from_reloader",
    "werkzeug.test": "Client",
    "werkzeug.formparser": "default_stream_factory FormDataParser",
    "werkzeug.sansio.multipart": "Data Epilogue Field File MultipartDecoder MultipartEncoder NeedData Preamble",
    "importlib.metadata": "version entry_points",
    "multiprocessing.synchronize": "Event",
    "h2.events": "",
    **dict.fromkeys(("code", "difflib", "dnslib", "idna", "mimetypes", "pdb", "tomllib"), ""),
    "pprint": "pformat",
    "logging.config": "dictConfig fileConfig",
    "urllib.request": "Request",
}
"""By module, the functions and classes that others import from it only to call them. Any other name imports it."""


@contextmanager
def postponing(modules: Mapping[str, str] = RARELY_USED) -> Iterator[None]:
    """Let imports inside the block get stand-ins for these modules. Later imports get the real ones. Patterns that are
    made inside the block are compiled at their first use; there are some hundreds, and a start uses few."""
    vars(re)["compile"] = _LatePattern
    for module, names in modules.items():
        if module not in sys.modules:
            stand_in = sys.modules[module] = _LateModule(module)
            vars(stand_in).update({name: _LateName(name, (), {"origin": module}) for name in names.split()})
    try:
        yield
    finally:
        vars(re)["compile"] = _compile
        for module in modules:
            _withdraw(module)


def _withdraw(module: str) -> None:
    if isinstance(sys.modules.get(module), _LateModule):
        del sys.modules[module]


def _real(module: str, name: str) -> Any:
    _withdraw(module)
    return getattr(importlib.import_module(module), name)


class _LatePattern:
    __class__ = re.Pattern  # type: ignore[assignment]  # `re.sub(pattern, ...)` and the like check it

    def __init__(self, pattern: Any, flags: int = 0) -> None:
        self._arguments = pattern, flags

    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):
            raise AttributeError(name)
        return vars(self).setdefault(name, getattr(_compile(*self._arguments), name))


class _LateModule(ModuleType):
    def __getattr__(self, name: str) -> object:
        if name.startswith("__"):
            raise AttributeError(name)
        return _real(self.__name__, name)


class _LateName(type):
    """A class, so that it can stand in annotations."""

    origin: str
    """The module of the real object."""

    def __init__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, object]) -> None:
        if bases:
            raise TypeError(f"{name} inherits from a stand-in: remove that from RARELY_USED")

    def __call__(cls, *arguments: object, **options: object) -> object:
        return _real(cls.origin, cls.__name__)(*arguments, **options)

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, _real(cls.origin, cls.__name__))
