"""libnftables through ctypes: rulesets as text, listings as JSON.

Owns: finding the library, and one context (with netlink sockets in the namespace of the creating thread). Does not
know: the rules (ruleset.py). Not for the start of a container, because published_ports.py is fifty times faster.
"""

import ctypes
import functools
import json
from typing import Any

from engine.drivers.linux.network.firewall import kernel_features
from engine.drivers.linux.network.netlink import nftables, transport
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat import regexp

_LIBRARIES = ("libnftables.so.1", "libnftables.so")
_CHAIN = regexp.compile(r"(?ms)^\tchain (\S+) \{\n(.*?)^\t\}$")
_DEFINITION = regexp.compile(r"(?ms)^\t(?:chain|set|map) \S+ \{\n.*?^\t\}$")
_DYNAMIC_FLAG = regexp.compile(r"(?m)^\t\tflags .*dynamic")
_FD_SETSIZE = 1024
_OUTPUT_JSON = 1 << 4


class Nftables:
    """A libnftables context. Not thread-safe: used from one thread.

    Create it when the process starts, and keep it. The library waits with select(2), and aborts the process if its
    socket has a descriptor of 1024 or more, as it would in an engine with many ports or connections.

    Raises:
        DriverError: The library is not installed, or the process has too many open files.
    """

    def __init__(self) -> None:
        self._library = _load()
        self._netfilter = transport.open_socket(transport.NETFILTER)
        self._context = self._library.nft_ctx_new(0)
        with transport.open_socket(transport.NETFILTER) as probe:  # Descriptors are handed out from the lowest.
            if probe.fileno() >= _FD_SETSIZE:
                self.close()
                raise DriverError("nft", "cannot connect to nftables with so many open files: restart the engine")
        self._library.nft_ctx_buffer_output(self._context)
        self._library.nft_ctx_buffer_error(self._context)

    def close(self) -> None:
        if self._context:
            self._library.nft_ctx_free(self._context)
            self._context = None
            self._netfilter.close()

    def apply(self, commands: str) -> None:
        """Execute nft commands as one transaction.

        Raises:
            DriverError: Names the part of nftables that the kernel lacks, or has nft's first error.
        """
        try:
            self._run(commands)
        except DriverError:
            self.check_features(commands)
            raise

    def check_features(self, commands: str) -> None:
        """Check that the kernel has the parts of nftables that commands need, without executing them.

        Raises:
            DriverError: NOT_IMPLEMENTED, with the part that is missing. Another kind if nftables cannot be used at all.
        """
        self.tables()
        if feature := kernel_features.find_missing(commands, self._is_accepted):
            raise DriverError("nft", feature.complaint, kind=ErrorKind.NOT_IMPLEMENTED)

    def _is_accepted(self, commands: str) -> bool:
        self._library.nft_ctx_set_dry_run(self._context, True)
        try:
            self._run(commands)
        except DriverError:
            return False
        finally:
            self._library.nft_ctx_set_dry_run(self._context, False)
        return True

    def listing(self, command: str) -> list[dict[str, Any]]:
        """Return the objects of a `list` command."""
        objects: list[dict[str, Any]] = json.loads(self._run(command, _OUTPUT_JSON) or '{"nftables": []}')["nftables"]
        return objects

    def tables(self) -> list[tuple[str, str]]:
        """Return the family and the name of each table.

        For `list tables`, the library reads the elements of all sets, which takes a second beside a large ban list.
        """
        self._assert_open()
        try:
            return nftables.tables(self._netfilter)
        except OSError as error:
            raise DriverError("nft", f"cannot list the tables of nftables: {error.strerror}") from error

    def rules(self, family: str, table: str) -> dict[str, list[str]]:
        """Return the rules of a table by chain, in nft's notation and in order."""
        return {
            chain: [rule for rule in map(str.strip, body.splitlines()) if not rule.startswith("type ")]
            for chain, body in (chain.groups() for chain in _CHAIN.finditer(self._run(f"list table {family} {table}")))
        }

    def definitions(self, family: str, table: str) -> set[str]:
        """Return the chains, maps and sets of a table in nft's notation, except for the sets that packets fill."""
        blocks = _DEFINITION.findall(self._run(f"list table {family} {table}"))
        return {block for block in blocks if not _DYNAMIC_FLAG.search(block)}

    def _assert_open(self) -> None:
        if not self._context:  # The library would end the process with a segmentation fault.
            raise DriverError("nft", "the connection to nftables is closed", kind=ErrorKind.UNAVAILABLE)

    def _run(self, commands: str, output_flags: int = 0) -> str:
        self._assert_open()
        self._library.nft_ctx_output_set_flags(self._context, output_flags)
        failed = self._library.nft_run_cmd_from_buffer(self._context, commands.encode())
        output = self._library.nft_ctx_get_output_buffer(self._context) or b""
        errors = self._library.nft_ctx_get_error_buffer(self._context) or b""
        self._empty_cache()
        if failed:
            first_error = ": ".join(errors.decode(errors="replace").splitlines()[:2])  # Its reason, and its command.
            raise DriverError("nft", f"nftables refused the rules: {first_error}")
        text: str = output.decode(errors="replace")
        return text

    def _empty_cache(self) -> None:
        """Free the 0.6 MiB that the library keeps for each table that it has read.

        It has no call for that, but does so after an error. A new context for each command would be slower, because
        closing its socket waits for the kernel.
        """
        self._library.nft_run_cmd_from_buffer(self._context, b"}")
        self._library.nft_ctx_get_output_buffer(self._context)
        self._library.nft_ctx_get_error_buffer(self._context)


@functools.cache
def _load() -> ctypes.CDLL:
    for name in _LIBRARIES:
        try:
            library = ctypes.CDLL(name)
        except OSError:
            continue
        break
    else:
        raise DriverError("nft", "libnftables is not installed", kind=ErrorKind.UNAVAILABLE)
    library.nft_ctx_new.argtypes = [ctypes.c_uint32]
    library.nft_ctx_new.restype = ctypes.c_void_p
    for name in ("nft_ctx_buffer_output", "nft_ctx_buffer_error", "nft_ctx_free"):
        getattr(library, name).argtypes = [ctypes.c_void_p]
    for name in ("nft_ctx_get_output_buffer", "nft_ctx_get_error_buffer"):
        getattr(library, name).argtypes = [ctypes.c_void_p]
        getattr(library, name).restype = ctypes.c_char_p
    library.nft_run_cmd_from_buffer.argtypes = [ctypes.c_void_p, ctypes.c_char_p]
    library.nft_ctx_output_set_flags.argtypes = [ctypes.c_void_p, ctypes.c_uint]
    library.nft_ctx_set_dry_run.argtypes = [ctypes.c_void_p, ctypes.c_bool]
    return library
