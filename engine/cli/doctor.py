"""`ishmaeld doctor`: lists the engine's conditions, and the differences between the log and the machine.

It asks a running engine, or examines the data of a stopped one, and formats the result. With `--repair`, the engine
repairs the differences (docs/internals/design/recovery.md). The command takes the flags of the engine that it examines.
"""

import argparse
import fcntl
import http.client
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlencode

import msgspec
lazy import trio

from engine.aggregates.values.condition import Severity
from engine.aggregates.values.drift import Outcome
from engine.cli.reexec import reexec_if_rootless
from engine.config import options
from engine.config.daemon import DEFAULT_HOST, ConfigError, DaemonConfig
from engine.config.rootless import systemd_command
from engine.lib import shell
from engine.lib.errors import DriverError, Rejected
from engine.lib.printable import printable, printable_json
lazy from engine.daemon import bootstrap

SOCKET_NEXT_TO_DOCKER = "/run/ishmael.sock"
"""The socket of an installation on a host that has Docker (deploy/lifecycle)."""
COMMAND = "doctor"
HEALTHY, UNHEALTHY, UNKNOWN = 0, 1, 2
"""Exit statuses: nothing is wrong, a difference or an error is left, the examination failed."""
RESPONSE_TIMEOUT_S = 120.0


def run(arguments: argparse.Namespace) -> int:
    """Print the report, and return the exit status."""
    try:
        config = options.load(arguments)
        outcomes, conditions = _examine(config, arguments)
    except (ConfigError, DriverError, Rejected, OSError, http.client.HTTPException, msgspec.DecodeError) as error:
        print(printable(str(error)), file=sys.stderr)
        return UNKNOWN
    print(report(outcomes, conditions, arguments))
    has_errors = any(condition.severity is Severity.ERROR for condition in conditions)
    return UNHEALTHY if has_errors or any(outcome.error != "" for outcome in outcomes) else HEALTHY


class _Condition(msgspec.Struct, frozen=True, rename="pascal"):
    """An entry of `Conditions` in the answer of `/health`."""

    kind: str
    subject: str
    severity: Severity
    cause: str
    since: str
    remedy: str

    @property
    def is_difference(self) -> bool:
        return self.kind in ("mount", "network", "volume") and bool(self.subject)

    @property
    def line(self) -> str:
        since = f" (since {self.since})" if self.since else ""
        return f"{self.severity.value}: {self.cause}{since}. {self.remedy}"


class _Health(msgspec.Struct, frozen=True, rename="pascal"):
    conditions: tuple[_Condition, ...]


class _Error(msgspec.Struct, frozen=True):
    message: str


Findings = tuple[tuple[Outcome, ...], tuple[_Condition, ...]]


def _not_running() -> _Condition:
    return _Condition(
        kind="engine",
        subject="",
        severity=Severity.ERROR,
        cause="the engine is not running",
        since="",
        remedy=shell.message(
            t"Start it with `{systemd_command('systemctl')} restart ishmael`. "
            t"If that fails, `{systemd_command('journalctl')} -u ishmael` has the reason."
        ),
    )


def _examine(config: DaemonConfig, arguments: argparse.Namespace) -> Findings:
    """Examine the engine with this configuration, whether it runs or not."""
    repair = arguments.repair is not None
    confirmed = [name.rstrip("/") for name in arguments.repair or ()]
    is_named_by_socket = ("host" in arguments or os.environ.get("DOCKER_HOST")) and "data-root" not in arguments
    if is_named_by_socket or (not config.userns_remap and _is_engine_running(config)):
        return _query_engine(unix_socket(config, arguments), repair=repair, confirmed=confirmed)
    reexec_if_rootless(config, read_only=not repair)
    if config.userns_remap and _is_engine_running(bootstrap.remapped(config)[0]):
        return _query_engine(unix_socket(config, arguments), repair=repair, confirmed=confirmed)
    return trio.run(bootstrap.examine, config, repair, confirmed), (_not_running(),)


def report(outcomes: Sequence[Outcome], conditions: Sequence[_Condition], arguments: argparse.Namespace) -> str:
    """Format the findings as text, or as JSON with `--json`."""
    if arguments.json:
        entries = [*outcomes, *({"condition": condition} for condition in conditions)]
        return printable_json(msgspec.json.encode(entries).decode())
    lines = [entry.line for entry in conditions]
    if not lines or outcomes:
        lines += _differences(outcomes, arguments).splitlines()
    return "\n".join(map(printable, lines))


def _differences(outcomes: Sequence[Outcome], arguments: argparse.Namespace) -> str:
    if not outcomes:
        return "the host matches the log"
    unrepaired = sum(outcome.error != "" for outcome in outcomes)
    advice = "--repair tries to repair them" if arguments.repair is None else f"{len(outcomes) - unrepaired} repaired"
    summary = f"{len(outcomes)} difference{'s' if len(outcomes) > 1 else ''}; {advice}"
    return "\n".join([*(printable(outcome.sentence) for outcome in outcomes), summary])


def _is_engine_running(config: DaemonConfig) -> bool:
    """Whether an engine holds the data root. Raises ConfigError if no engine has ever used it."""
    data_root = config.data_root
    with suppress(OSError):  # After a mount or an unmount on the data root, only the exec root still shows the engine.
        served_root = Path(config.exec_root, "engine.id").read_text(errors="replace").partition("\n")[2]
        if served_root == data_root and _is_locked(f"{config.exec_root}/engine.lock"):
            return True
    try:
        return _is_locked(f"{data_root}/lock")
    except FileNotFoundError as error:
        if os.geteuid() == 0:
            bootstrap.check_requirements(config)  # This may be why no engine has started.
        raise ConfigError(f"{data_root} is not the data root of an engine: specify it with --data-root") from error
    except PermissionError as error:
        raise ConfigError(f"{data_root} is readable only by root: use sudo") from error


def _is_locked(path: str) -> bool:
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
    return False


def unix_socket(config: DaemonConfig, arguments: argparse.Namespace) -> str:
    """Return the path at which the engine listens: that of its options, or DOCKER_HOST if they name no engine.

    Raises:
        ConfigError: It is no unix socket.
    """
    if "host" not in arguments and "data-root" not in arguments and (host := os.environ.get("DOCKER_HOST")):
        if not host.startswith("unix://"):
            raise ConfigError(
                f"DOCKER_HOST is {host}: run this on the engine's host, and specify its socket with -H unix://..."
            )
        return host.removeprefix("unix://")
    hosts = config.hosts
    is_service = not (config.rootless or options.names_an_engine(arguments))
    if is_service and not any(host.startswith("unix://") for host in hosts):
        hosts = (DEFAULT_HOST,)  # The hosts in daemon.json add to the socket of the unit.
    if hosts == (DEFAULT_HOST,) and os.path.exists(SOCKET_NEXT_TO_DOCKER):
        return SOCKET_NEXT_TO_DOCKER
    socket_path = next((host.removeprefix("unix://") for host in hosts if host.startswith("unix://")), "")
    if not socket_path:
        raise ConfigError("the engine is running, but no unix socket was found: specify one with -H unix://...")
    return socket_path


def _query_engine(socket_path: str, *, repair: bool, confirmed: Sequence[str] = ()) -> Findings:
    conditions = _conditions(socket_path)
    if any(condition.kind in ("root", "supervisor") for condition in conditions):
        return (), conditions  # The comparison would look at the wrong disk, or wait for the supervisor.
    if any((condition.kind, condition.subject) == ("damage", "log") for condition in conditions):
        return (), conditions  # Such an engine starts no supervisor, and knows only a part of its objects.
    query = urlencode({"confirm": confirmed}, doseq=True)
    method, path = ("POST", f"/drift/repair?{query}") if repair else ("GET", "/drift")
    outcomes = msgspec.json.decode(_request(socket_path, method, path), type=tuple[Outcome, ...])
    if not any(condition.kind == "damage" for condition in conditions):  # Otherwise the engine is read-only.
        try:
            outcomes += msgspec.json.decode(_request(socket_path, "POST", "/drift/check"), type=tuple[Outcome, ...])
        except ConfigError:  # It is forbidden.
            print("Warning: no container was tried, because the engine did not allow drift.check", file=sys.stderr)
    return outcomes, _conditions(socket_path)


def _conditions(socket_path: str) -> tuple[_Condition, ...]:
    """Return the engine's conditions, except those that are differences: of the network, disks and volumes."""
    health = msgspec.json.decode(_request(socket_path, "GET", "/health", accepted=(200, 503)), type=_Health)
    return tuple(condition for condition in health.conditions if not condition.is_difference)


def _request(socket_path: str, method: str, path: str, accepted: tuple[int, ...] = (200,)) -> bytes:
    connection = http.client.HTTPConnection("localhost", timeout=RESPONSE_TIMEOUT_S)
    connection.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        connection.sock.settimeout(RESPONSE_TIMEOUT_S)
        _connect(connection.sock, socket_path)
        connection.request(method, path)
        response = connection.getresponse()
        body = response.read()
    finally:
        connection.close()
    if response.status == http.client.NOT_FOUND:
        raise ConfigError(
            f"another daemon answers at unix://{socket_path}: stop it, or specify Ishmael's socket with -H"
        )
    if response.status == http.client.FORBIDDEN:
        raise ConfigError(body.decode(errors="replace").strip())
    if response.status == http.client.BAD_REQUEST:
        raise ConfigError(msgspec.json.decode(body, type=_Error).message)
    if response.status not in accepted:
        raise DriverError(COMMAND, body.decode(errors="replace").strip())
    return body


def _connect(sock: socket.socket, socket_path: str) -> None:
    """Connect, or raise ConfigError with advice for the user."""
    try:
        sock.connect(socket_path)
    except (FileNotFoundError, ConnectionRefusedError) as error:
        raise ConfigError(f"no engine at unix://{socket_path}: start it, or specify another socket with -H") from error
    except PermissionError as error:
        raise ConfigError(f"unix://{socket_path} is not accessible to this user: use sudo") from error
