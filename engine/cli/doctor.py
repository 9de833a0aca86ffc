"""`ishmaeld doctor`: lists the engine's conditions and the differences between the log and the machine, and repairs
the differences with `--repair`.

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

from engine.aggregates.values.condition import Severity
from engine.aggregates.values.drift import Outcome
from engine.cli.reexec import reexec_if_rootless
from engine.config import options
from engine.config.daemon import DEFAULT_HOST, ConfigError, DaemonConfig
from engine.errors import DriverError
from engine.printable import printable, printable_json

BESIDE_DOCKER = "/run/ishmael.sock"
"""The socket of an installation on a host that has Docker (deploy/lifecycle)."""
COMMAND = "doctor"
WELL, ILL, UNKNOWN = 0, 1, 2
"""Exit statuses: nothing is wrong, a difference or an error is left, the examination failed."""
ANSWER_S = 120.0


def run(given: argparse.Namespace) -> int:
    """The exit status."""
    try:
        config = options.load(given)
        outcomes, conditions = _findings(config, given)
    except (ConfigError, DriverError, OSError, http.client.HTTPException, msgspec.DecodeError) as error:
        print(printable(str(error)), file=sys.stderr)
        return UNKNOWN
    print(report(outcomes, conditions, given))
    has_errors = any(condition.severity is Severity.ERROR for condition in conditions)
    return ILL if has_errors or any(outcome.error != "" for outcome in outcomes) else WELL


class _Condition(msgspec.Struct, frozen=True, rename="pascal"):
    """An entry of `Conditions` in the answer of `/health`."""

    kind: str
    subject: str
    severity: Severity
    cause: str
    since: str
    remedy: str


class _Health(msgspec.Struct, frozen=True, rename="pascal"):
    conditions: tuple[_Condition, ...]


Findings = tuple[tuple[Outcome, ...], tuple[_Condition, ...]]


def _findings(config: DaemonConfig, given: argparse.Namespace) -> Findings:
    """Examine the engine with this configuration, whether it runs or not. Only a running one has conditions."""
    is_named_by_socket = ("host" in given or os.environ.get("DOCKER_HOST")) and "data-root" not in given
    if is_named_by_socket or (not config.userns_remap and _runs(config.data_root)):
        return _ask(unix_socket(config, given), repair=given.repair)
    reexec_if_rootless(config)
    import trio

    from engine import bootstrap

    if config.userns_remap and _runs(bootstrap.remapped(config)[0].data_root):
        return _ask(unix_socket(config, given), repair=given.repair)
    return trio.run(bootstrap.examine, config, given.repair), ()


def report(outcomes: Sequence[Outcome], conditions: Sequence[_Condition], given: argparse.Namespace) -> str:
    if given.json:
        entries = [*outcomes, *({"condition": condition} for condition in conditions)]
        return printable_json(msgspec.json.encode(entries).decode())
    lines = [f"{each.severity.value}: {each.cause} (since {each.since}). {each.remedy}" for each in conditions]
    if not lines or outcomes:
        lines += _differences(outcomes, given).splitlines()
    return "\n".join(map(printable, lines))


def _differences(outcomes: Sequence[Outcome], given: argparse.Namespace) -> str:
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


def unix_socket(config: DaemonConfig, given: argparse.Namespace) -> str:
    """Return the path at which the engine listens: that of its options, or DOCKER_HOST if they name no engine.

    Raises:
        ConfigError: It is no unix socket.
    """
    if "host" not in given and "data-root" not in given and (host := os.environ.get("DOCKER_HOST")):
        if not host.startswith("unix://"):
            raise ConfigError(
                f"DOCKER_HOST is {host}: run this on the engine's host, and name its socket by -H unix://..."
            )
        return host.removeprefix("unix://")
    if config.hosts == (DEFAULT_HOST,) and os.path.exists(BESIDE_DOCKER):
        return BESIDE_DOCKER
    place = next((host.removeprefix("unix://") for host in config.hosts if host.startswith("unix://")), "")
    if not place:
        raise ConfigError("the engine runs, and listens on no unix socket: name it by -H unix://...")
    return place


def _ask(place: str, *, repair: bool) -> Findings:
    conditions = _conditions(place)
    if any(condition.kind == "supervisor" for condition in conditions):
        return (), conditions  # The comparison would wait for it.
    drift = _request(place, "POST", "/drift/repair") if repair else _request(place, "GET", "/drift")
    return msgspec.json.decode(drift, type=tuple[Outcome, ...]), _conditions(place)


def _conditions(place: str) -> tuple[_Condition, ...]:
    """Leave out those of the network, which are among the differences."""
    health = msgspec.json.decode(_request(place, "GET", "/health", accepted=(200, 503)), type=_Health)
    return tuple(condition for condition in health.conditions if condition.kind != "network")


def _request(place: str, method: str, path: str, accepted: tuple[int, ...] = (200,)) -> bytes:
    connection = http.client.HTTPConnection("localhost", timeout=ANSWER_S)
    connection.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        connection.sock.settimeout(ANSWER_S)
        _connect(connection.sock, place)
        connection.request(method, path)
        answer = connection.getresponse()
        body = answer.read()
    finally:
        connection.close()
    if answer.status not in accepted:
        raise DriverError(COMMAND, body.decode(errors="replace").strip())
    return body


def _connect(sock: socket.socket, place: str) -> None:
    """Raises ConfigError where no engine answers."""
    try:
        sock.connect(place)
    except (FileNotFoundError, ConnectionRefusedError) as error:
        raise ConfigError(f"no engine at unix://{place}: start it, or name another socket with -H") from error
    except PermissionError as error:
        raise ConfigError(f"unix://{place} may not be used by this user: use sudo") from error
