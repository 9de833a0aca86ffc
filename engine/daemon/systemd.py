"""Notifies systemd of the engine's state (sd_notify(3) without its library), and asks it about the host."""

import logging
import os
import socket
import subprocess
from collections.abc import Mapping

import trio

log = logging.getLogger(__name__)

READY = "READY=1"
STOPPING = "STOPPING=1"
QUERY_S = 5.0
EXTENSION_S = 60


def notify(state: str, environment: Mapping[str, str] | None = None) -> bool:
    """Send a status message, such as `READY=1`, to systemd.

    Returns:
        False if no service manager listens (`NOTIFY_SOCKET` is unset), or if sending has failed. A failure is logged,
        not raised.
    """
    address = (os.environ if environment is None else environment).get("NOTIFY_SOCKET", "")
    if not address:
        return False
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.connect("\0" + address[1:] if address.startswith("@") else address)
            sock.send(state.encode())
    except OSError as error:
        log.warning("could not notify the service manager: %s", error)
        return False
    return True


def service_flags() -> list[str]:
    """Return the `ishmaeld` flags in the `ExecStart` of `ishmael.service`; [] if systemd does not know that unit.

    Arguments that contain a variable, such as `$OPTIONS`, are left out.
    """
    try:
        command = ["systemctl", "show", "--value", "--property=ExecStart", "ishmael.service"]
        shown = subprocess.run(command, capture_output=True, text=True, timeout=QUERY_S, check=False).stdout
    except OSError, subprocess.TimeoutExpired:
        return []
    program, *flags = shown.partition("argv[]=")[2].partition(" ; ")[0].split(" ")
    return [flag for flag in flags if "$" not in flag] if program.endswith("/ishmaeld") else []


async def extend_stop_timeout(environment: Mapping[str, str] = os.environ) -> None:
    """Keep asking systemd to extend its stop timeout, so that it does not kill a slow shutdown.

    This runs until it is cancelled.
    """
    while True:
        notify(f"EXTEND_TIMEOUT_USEC={EXTENSION_S * 10**6}", environment)
        await trio.sleep(EXTENSION_S / 6)


async def is_host_stopping(*, is_rootless: bool, environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether systemd is shutting the host down. False if systemd does not run the engine, or does not answer.

    A rootless engine asks its user's systemd instance. That stops when the host does, or when the user's last session
    ends.
    """
    if not environment.get("NOTIFY_SOCKET"):
        return False
    try:
        with trio.fail_after(QUERY_S):
            done = await trio.run_process(
                ["systemctl", *(["--user"] if is_rootless else []), "is-system-running"],
                env={name: value for name, value in environment.items() if name != "NOTIFY_SOCKET"},
                capture_stdout=True,
                stderr=subprocess.DEVNULL,
                check=False,
            )
    except (OSError, trio.TooSlowError) as error:
        log.warning("could not ask systemd whether the host is shutting down: %r", error)
        return False
    return done.stdout.strip() == b"stopping"


async def feed_watchdog(environment: Mapping[str, str] = os.environ) -> None:
    """Send systemd's watchdog regular keep-alive messages until cancelled (sd_watchdog_enabled(3)).

    The messages stop if the event loop hangs. Returns at once if the unit has no watchdog.
    """
    interval_us = environment.get("WATCHDOG_USEC", "")
    pid = str(os.getpid())
    if not interval_us.isdecimal() or not int(interval_us) or environment.get("WATCHDOG_PID", pid) != pid:
        return
    while True:
        notify("WATCHDOG=1", environment)
        await trio.sleep(int(interval_us) / 3e6)
