"""Imports at first use what most engines never use.

Quart imports templates, sessions, a command line, a test client and a second event loop with its server, which together
take a sixth of a second and 12 MiB at each start. TLS, HTTP/2, DNS, D-Bus and tracked flows are needed only on some
hosts.

While the engine is imported, these modules are replaced by stand-ins that import them when they are needed.
Python 3.15 can do this itself (PEP 810). For the same time `re.compile` is replaced in the whole process: a pattern is
compiled at its first use, so an invalid one raises only then.
"""

from __future__ import annotations

import importlib
import inspect
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import ModuleType, SimpleNamespace
from typing import Any

_compile = re.compile
_TEMPLATES = "render_template render_template_string stream_template stream_template_string Environment"
RARELY_USED = {
    # Parts of the engine, and their libraries
    "engine.api.http.http2": "Http2Requests",
    "engine.http2.connection": "ByteStream Stream",
    "engine.build.keys": "Selection",
    "engine.build.operations": "",
    "engine.build.wire": "decode",
    "engine.eventlog.archive.states": "kept_before",
    "engine.aggregates.values.instructions": "apply_instructions",
    "engine.drivers.linux.runtime.systemd": "",
    "engine.drivers.linux.network.dns_redirect": "redirect",
    "engine.drivers.linux.runtime.supervisor.logs.local": "",
    "engine.drivers.linux.storage.copying": "copy_xattrs",
    "engine.drivers.linux.tls_socket": "TlsSocket",
    "engine.drivers.linux.user_namespaces": "",
    "pyroute2.netlink.nfnetlink.nfctsocket": "",
    "pyroute2.netlink.nlsocket": "",
    "pyroute2.netlink.rt_files": "NlProtosFile",
    "msgspec._json_schema": "schema schema_components",
    "trio._dtls": "DTLSChannel DTLSChannelStatistics DTLSEndpoint",
    "trio._core._unbounded_queue": "UnboundedQueue UnboundedQueueStatistics",
    "trio._path": "Path PosixPath WindowsPath",
    "sortedcontainers.sortedset": "SortedSet",
    **dict.fromkeys(("dnslib", "h2.events", "idna", "msgspec.inspect"), ""),
    # What a web site needs, and an API does not
    "aiofiles": "open",
    "aiofiles.base": "AiofilesContextManager",
    "aiofiles.threadpool.binary": "AsyncBufferedIOBase",
    "flask.json.tag": "",
    "flask.templating": f"{_TEMPLATES} DispatchingJinjaLoader _default_template_ctx_processor",
    "quart.templating": f"{_TEMPLATES} _default_template_ctx_processor",
    "itsdangerous": "BadSignature URLSafeTimedSerializer",
    "jinja2": "BaseLoader FileSystemLoader Template",
    "markupsafe": "escape Markup",
    "werkzeug.datastructures.accept": "Accept CharsetAccept LanguageAccept MIMEAccept",
    "werkzeug.datastructures.auth": "Authorization WWWAuthenticate",
    "werkzeug.datastructures.cache_control": "RequestCacheControl ResponseCacheControl",
    "werkzeug.datastructures.csp": "ContentSecurityPolicy",
    "werkzeug.datastructures.range": "ContentRange IfRange Range",
    "werkzeug.formparser": "default_stream_factory FormDataParser",
    "werkzeug.sansio.multipart": "Data Epilogue Field File MultipartDecoder MultipartEncoder NeedData Preamble",
    # Other ways to run or test an application
    "click": "",
    "flask.blueprints": "Blueprint",
    "flask.cli": "AppGroup",
    "flask.wrappers": "Request Response",
    "hypercorn.asyncio": "serve",
    "hypercorn.protocol.h2": "H2Protocol",
    "hypercorn.protocol.ws_stream": "WSStream",
    "hypercorn.trio.run": "worker_serve",
    "quart.cli": "",
    "quart.testing": "make_test_body_with_headers make_test_headers_path_and_query_string make_test_scope no_op_push "
    "QuartClient QuartCliRunner sentinel TestApp",
    "quart_trio.testing": "TrioClient TrioTestApp",
    "werkzeug.serving": "run_simple is_running_from_reloader",
    "werkzeug.test": "Client",
    "werkzeug.wrappers.request": "Request",
    "werkzeug.wrappers.response": "Response ResponseStream",
    "werkzeug.wsgi": "wrap_file _RangeWrapper ClosingIterator get_current_url get_host",
    # The standard library
    "asyncio": "Event Lock",
    "http.cookiejar": "CookieJar",
    "importlib.metadata": "version entry_points",
    "logging.config": "dictConfig fileConfig",
    "multiprocessing": "Pipe Process Queue",
    "multiprocessing.synchronize": "Event",
    "pprint": "pformat",
    "ssl": "create_default_context OP_NO_COMPRESSION Purpose SSLContext TLSVersion VerifyFlags VerifyMode",
    "urllib.request": "Request",
    "wsgiref.handlers": "format_date_time",
    **dict.fromkeys(("bz2", "code", "difflib", "email.utils", "gzip", "lzma", "mimetypes", "pdb", "tempfile"), ""),
    **dict.fromkeys(("pkgutil", "shlex", "tomllib"), ""),
}
"""By module, the names that others import from it only to call them, or in code that the engine never runs. Any other
name imports the module."""
SUBSTITUTES: Mapping[str, Mapping[str, object]] = {
    "asyncio": {"iscoroutinefunction": inspect.iscoroutinefunction},  # Quart's own choice from Python 3.12 on
    "flask.json.tag": {"TaggedJSONSerializer": object},  # the API has no sessions
    "pyroute2.netlink.nlsocket": {"AsyncNetlinkSocket": object, "NetlinkSocket": object},  # decision 16
    "quart.cli": {"AppGroup": lambda: SimpleNamespace(commands={})},  # no blueprint has commands
}
"""Names that a library uses at once, for a feature that the engine does not have."""


@contextmanager
def postponing(modules: Mapping[str, str] = RARELY_USED) -> Iterator[None]:
    """Let imports inside the block get stand-ins for these modules. Later imports get the real ones. Patterns that are
    made inside the block are compiled at their first use; there are some hundreds, and a start uses few."""
    vars(re)["compile"] = _LatePattern
    stand_ins = {module: _LateModule(module) for module in modules if module not in sys.modules}
    for module, stand_in in stand_ins.items():
        late = {name: _LateName(name, (), {"origin": module}) for name in modules[module].split()}
        stand_in.offered = {**late, **SUBSTITUTES.get(module, {})}
    sys.modules.update(stand_ins)
    try:
        yield
    finally:
        vars(re)["compile"] = _compile
        for module, stand_in in stand_ins.items():
            stand_in.offered = {}
            _withdraw(module)
            package, _, name = module.rpartition(".")
            if package in sys.modules:  # `import email.utils` expects that
                vars(sys.modules[package]).setdefault(name, stand_in)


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
    offered: Mapping[str, object] = {}
    """Empty after the block, so that `module.name` is then the real object. Names that were imported stay stand-ins."""

    def __getattr__(self, name: str) -> object:
        if name.startswith("__"):
            raise AttributeError(name)
        return self.offered[name] if name in self.offered else _real(self.__name__, name)


class _LateName(type):
    """A class, so that it can stand in annotations."""

    origin: str
    """The module of the real object."""

    def __new__(mcs, name: str, bases: tuple[type, ...], namespace: dict[str, object]) -> Any:
        """A class that inherits from a stand-in gets the real base."""
        if not bases:
            return super().__new__(mcs, name, bases, namespace)
        real = tuple(_real(base.origin, base.__name__) if isinstance(base, _LateName) else base for base in bases)
        return type(name, real, namespace)

    def __getattr__(cls, name: str) -> object:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(_real(cls.origin, cls.__name__), name)

    def __call__(cls, *arguments: object, **options: object) -> object:
        return _real(cls.origin, cls.__name__)(*arguments, **options)

    def __instancecheck__(cls, instance: object) -> bool:
        """A module that is not imported has no instances."""
        return cls.origin in sys.modules and isinstance(instance, _real(cls.origin, cls.__name__))
