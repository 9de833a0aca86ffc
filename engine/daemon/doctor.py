"""`ishmaeld doctor`: lists the differences between the log and the machine, and repairs them with `--repair`.

Asks a running engine, or examines the data of a stopped one, and formats the result. The engine finds and repairs the
differences (docs/design/drift.md). Takes the flags of the engine that it examines.
"""

from __future__ import annotations

import argparse
import fcntl
import http.client
import os
import socket
import sys
from collections.abc import Sequence

import msgspec

from engine.aggregates.values.drift import Outcome
from engine.config import options
from engine.config.daemon import DEFAULT_HOST, ConfigError, DaemonConfig
from engine.daemon.reexec import reexec_if_rootless
from engine.errors import PortError
from engine.printable import printable, printable_json

BESIDE_DOCKER = "/run/ishmael.sock"
"""The socket of an installation on a host that has Docker (deploy/lifecycle)."""
COMMAND = "doctor"
WELL, ILL, UNKNOWN = 0, 1, 2
"""Exit statuses: no difference is left, some are left, the examination failed."""
ANSWER_S = 120.0


def main(arguments: Sequence[str]) -> int:
    """The exit status."""
    given = _parser().parse_args(arguments)
    try:
        config = options.load(given)
        outcomes = examine(config, repair=given.repair)
    except (ConfigError, PortError, OSError, http.client.HTTPException, msgspec.DecodeError) as error:
        print(printable(str(error)), file=sys.stderr)
        return UNKNOWN
    print(report(outcomes, given))
    return ILL if any(outcome.error != "" for outcome in outcomes) else WELL


def _parser() -> argparse.ArgumentParser:
    """The doctor's own options first, then those that say which engine it is about."""
    command = argparse.ArgumentParser(
        prog=f"ishmaeld {COMMAND}",
        usage=f"ishmaeld {COMMAND} [--repair] [--json] [OPTION OF THE ENGINE]...",
        description="List every difference between the log and the host: kernel, firewall and disk.",
        epilog="Name the engine with the options that it was started with.",
        allow_abbrev=False,
    )
    command.add_argument("--repair", action="store_true", help="make the host as the log says")
    command.add_argument("--json", action="store_true", help="one JSON array instead of sentences")
    options.add_engine_options(command, listed=("config-file", "host", "data-root", "exec-root", "rootless"))
    return command


def examine(config: DaemonConfig, *, repair: bool) -> tuple[Outcome, ...]:
    """Examine the engine with this configuration, whether it runs or not."""
    if not config.userns_remap and _runs(config.data_root):
        return _ask(config, repair=repair)
    reexec_if_rootless(config)
    import trio  # Imported late: asking a running engine needs neither trio nor the engine.

    from engine import bootstrap

    if config.userns_remap and _runs(bootstrap.remapped(config)[0].data_root):
        return _ask(config, repair=repair)
    return trio.run(bootstrap.examine, config, repair)


def report(outcomes: Sequence[Outcome], given: argparse.Namespace) -> str:
    if given.json:
        return printable_json(msgspec.json.encode(outcomes).decode())
    if not outcomes:
        return "log and kernel agree"
    left = sum(outcome.error != "" for outcome in outcomes)
    advice = f"{len(outcomes) - left} mended" if given.repair else "--repair mends what can be mended"
    summary = f"{len(outcomes)} difference{'s' if len(outcomes) > 1 else ''}; {advice}"
    return "\n".join([*(printable(outcome.sentence) for outcome in outcomes), summary])


def _runs(data_root: str) -> bool:
    """Whether an engine holds the data root. Raises ConfigError if no engine has ever used it."""
    try:
        fd = os.open(f"{data_root}/lock", os.O_RDWR | os.O_CLOEXEC)
    except FileNotFoundError as error:
        raise ConfigError(f"{data_root} is no engine's data root: name it with --data-root") from error
    except PermissionError as error:
        raise ConfigError(f"{data_root} may be read by root only: use sudo") from error
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
    return False


def unix_socket(config: DaemonConfig) -> str:
    """Return the path at which an engine with this configuration listens. Raises ConfigError."""
    if config.hosts == (DEFAULT_HOST,) and os.path.exists(BESIDE_DOCKER):
        return BESIDE_DOCKER
    place = next((host.removeprefix("unix://") for host in config.hosts if host.startswith("unix://")), "")
    if not place:
        raise ConfigError("the engine runs, and listens on no unix socket: name it by -H unix://...")
    return place


def _ask(config: DaemonConfig, *, repair: bool) -> tuple[Outcome, ...]:
    place = unix_socket(config)
    connection = http.client.HTTPConnection("localhost", timeout=ANSWER_S)
    connection.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        connection.sock.settimeout(ANSWER_S)
        _connect(connection.sock, place)
        connection.request(*(("POST", "/drift/repair") if repair else ("GET", "/drift")))
        answer = connection.getresponse()
        body = answer.read()
    finally:
        connection.close()
    if answer.status != 200:
        raise PortError(COMMAND, body.decode(errors="replace").strip())
    return msgspec.json.decode(body, type=tuple[Outcome, ...])


def _connect(sock: socket.socket, place: str) -> None:
    """Raises ConfigError where no engine answers."""
    try:
        sock.connect(place)
    except (FileNotFoundError, ConnectionRefusedError) as error:
        raise ConfigError(f"no engine at unix://{place}: name its socket with -H") from error
    except PermissionError as error:
        raise ConfigError(f"unix://{place} may not be used by this user: use sudo") from error
