"""Hands Docker's systemd units and its socket over to Ishmael, and back. Every function can be repeated.

Other units require `docker.service`, so a stand-in takes its name. An alias of `ishmael.service` would restart those
units, and so their containers, whenever the engine restarts. deploy/lifecycle knows the same files.
"""

import contextlib
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from engine.config.daemon import ConfigError
from engine.drivers.linux import libc
from engine.lib.file_patterns import matching
from engine.lib.files import exists, has_entry, is_file, names_in
from engine.lib.gocompat import regexp

FOLDER = Path("/etc/systemd/system")
PROCESSES = Path("/proc")
DOCKER = ("docker.socket", "docker.service")
ISHMAEL = ("ishmael.socket", "ishmael.service")
DOCKER_SOCKET = "/run/docker.sock"
SOCKET_BESIDE_DOCKER = "/run/ishmael.sock"
_CLIENTS = (b"docker", b"docker-compose")
_SERVICE_OF_CGROUP = regexp.compile(r":(?:name=systemd)?:(?:/[^/\n]+\.slice)*/([^/\n]+\.service)[/\n]")
_SOCKET_DROP_IN = "ishmael.socket.d/beside-docker.conf"
_SERVICE_DROP_IN = "ishmael.service.d/beside-docker.conf"
_DOCKER_FILES = (*DOCKER, *(f"{unit}.d" for unit in DOCKER), _SERVICE_DROP_IN)
_ASIDE = ".before-ishmael"
"""systemd ignores files and folders with this suffix."""
_HEADER = "# Written by `ishmaeld migrate`. `ishmaeld migrate-back` removes it.\n"
_STAND_INS = {
    "docker.service": f"""{_HEADER}[Unit]
Description=Stand-in for Docker (use ishmael.service)
Wants=ishmael.service
After=ishmael.service
# Nothing may start on half of the data.
AssertPathExists=!{FOLDER / _SOCKET_DROP_IN}
# The removal of Docker's package would stop all units that require this one.
RefuseManualStop=yes

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/true

[Install]
WantedBy=multi-user.target
""",
    "docker.socket": f"""{_HEADER}[Unit]
Description=Stand-in for Docker's socket (use ishmael.socket)
Wants=ishmael.socket
After=ishmael.socket
# It never listens.
ConditionPathExists=!/
# The removal of Docker's package would stop all units that require this one.
RefuseManualStop=yes

[Socket]
ListenStream={DOCKER_SOCKET}
""",
}


def systemctl(*arguments: str) -> str:
    """Run systemctl, and return its output. Raises ConfigError."""
    done = subprocess.run(["systemctl", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        raise ConfigError(f"systemctl {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout.strip()


def start(units: Sequence[str]) -> None:
    if units:
        systemctl("start", *units)


def stop(units: Sequence[str]) -> None:
    """Stop units, but not those that require them, whose `ExecStop` often removes containers."""
    if loaded := existing(units):
        systemctl("stop", "--job-mode=ignore-requirements", *loaded)


def existing(units: Sequence[str]) -> list[str]:
    """Return those that systemd knows. It forgets a transient unit when that stops."""
    return [unit for unit in units if show(unit, "LoadState") != "not-found"]


def show(unit: str, name: str) -> str:
    """Return a property of a unit."""
    return systemctl("show", "--value", f"--property={name}", "--", unit)


def attached_to_docker() -> list[str]:
    """Return the units that cannot outlast Docker: they have a process that needs it, or are bound to it."""
    attached = {name for name in _needing_docker() if show(name, "SubState") == "running"}
    attached |= {name for name in _related("BoundBy") if show(name, "ActiveState") == "active"}
    return _without_own(attached)


def busy_with_docker() -> list[str]:
    """Return the units that need Docker and have not finished their start, such as the job of a timer."""
    return _without_own({name for name in _needing_docker() if show(name, "ActiveState") == "activating"})


def _needing_docker() -> set[str]:
    needing = _related("RequiredBy", "WantedBy", "RequisiteOf", "ConsistsOf")
    # An order alone proves no need, and neither does a client in a job of cron, or in a session of sshd.
    later = _related("Before")
    return needing | {name for pid, name in _clients() if name in later or show(name, "MainPID") == pid}


def _without_own(units: set[str]) -> list[str]:
    return sorted(units - {*DOCKER, *ISHMAEL, _service_of("self")})  # This command may run in an agent's unit.


def _related(*kinds: str) -> set[str]:
    return {name for unit in DOCKER for kind in kinds for name in show(unit, kind).split()}


def _clients() -> Iterator[tuple[str, str]]:
    """Yield the pid and the service of each client of Docker that runs in a service of the host."""
    for pid in filter(str.isdigit, names_in(PROCESSES)):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # It has exited.
            is_client = (PROCESSES / pid / "comm").read_bytes().strip() in _CLIENTS
            if is_client and (service := _service_of(pid)):
                yield pid, service


def _service_of(pid: str) -> str:
    found = _SERVICE_OF_CGROUP.search((PROCESSES / pid / "cgroup").read_text())
    return found[1] if found else ""


def changes_to_docker() -> list[str]:
    """Return the files with which the administrator has changed Docker's units."""
    paths = (path for unit in DOCKER for name in ("FragmentPath", "DropInPaths") for path in show(unit, name).split())
    return [path for path in paths if "/docker." in path and (path.endswith(".conf") or path.startswith(str(FOLDER)))]


def enabled_timers() -> list[str]:
    """Return the enabled timers for Ishmael's updates and backups."""
    return [link.name for link in matching(FOLDER, "timers.target.wants/ishmael-*.timer")]


def is_beside_docker() -> bool:
    return exists(FOLDER / _SOCKET_DROP_IN)


def is_docker_active() -> bool:
    """Return whether Docker runs, or a request would start it. Its socket file outlasts a stop."""
    return any(show(unit, "ActiveState") == "active" for unit in DOCKER)


def ishmael_socket() -> str:
    return SOCKET_BESIDE_DOCKER if is_beside_docker() else DOCKER_SOCKET


def has_stand_in(name: str = "docker.service") -> bool:
    return name in _STAND_INS and is_file(FOLDER / name) and (FOLDER / name).read_text().startswith(_HEADER)


def replace_docker() -> None:
    """Stop Docker, and keep it from starting. Units that require it fail until `give_socket_to_ishmael`."""
    stop(DOCKER)
    for name in _DOCKER_FILES:
        if not has_stand_in(name):
            _rename(name, name + _ASIDE)
    for name, text in _STAND_INS.items():
        (FOLDER / f"{name}.new").write_text(text)
        libc.syncfs(str(FOLDER))
        _rename(f"{name}.new", name)
    _reload()


def restore_docker() -> None:
    """Give Docker its units again, with the administrator's changes. Starts nothing."""
    for name in _DOCKER_FILES:
        if has_stand_in(name):
            (FOLDER / name).unlink()
        _rename(name + _ASIDE, name)
    _reload()


def start_docker() -> None:
    """Restore and start Docker. One that runs is left alone, because a restart would end its containers."""
    restore_docker()
    if show("docker.service", "MainPID") == "0":
        stop(DOCKER)  # It may still be active as the stand-in.
    start(["docker.service"])


def restart_ishmael() -> None:
    """Have Ishmael read its configuration again. Its containers keep running."""
    systemctl("reset-failed", *ISHMAEL)
    stop(["ishmael.service"])
    start(ISHMAEL)


def give_socket_to_ishmael() -> None:
    """Start Ishmael on Docker's socket."""
    if is_beside_docker():
        stop(ISHMAEL)
        _rename(_SOCKET_DROP_IN, _SOCKET_DROP_IN + _ASIDE)
    _reload()
    systemctl("enable", *ISHMAEL)
    start((*ISHMAEL, "docker.service"))


def take_socket_from_ishmael() -> None:
    """Stop and disable Ishmael. If it is started again, it listens beside Docker."""
    stop(ISHMAEL)
    systemctl("disable", *ISHMAEL)
    _rename(_SOCKET_DROP_IN + _ASIDE, _SOCKET_DROP_IN)
    _reload()


def _rename(old: str, new: str) -> None:
    """Rename a file, link or folder, if it exists."""
    if has_entry(FOLDER / old):
        (FOLDER / old).rename(FOLDER / new)


def _reload() -> None:
    libc.syncfs(str(FOLDER))
    systemctl("daemon-reload")
