"""The shipper's process, which ends when it is idle.

It has a thread for each container, because the clients of the destinations block.
"""

import contextlib
import faulthandler
import importlib
import logging
import os
import socket
import threading
import time
from collections.abc import Sequence

import msgspec

from engine.aggregates.values.logging.subject import LogSubject
from engine.drivers.linux.logging.shipper.destination import Destination
from engine.drivers.linux.logging.shipper.sandbox import enter_sandbox, is_replaced
from engine.drivers.linux.logging.shipper.session import Session
from engine.drivers.linux.supervisor.kernel import close_all_but
from engine.lib.printable import printable

IDLE_S, ACCEPT_TIMEOUT_S = 10.0, 1.0
LOG_BYTES_MAX = 10 << 20
STACK_BYTES = 2 << 20
"""The stack size of each thread. Stacks count towards the limit on the heap."""
_DESTINATIONS = {"awslogs": "CloudWatch", "gcplogs": "CloudLogging", "splunk": "Splunk"}
"""The class in each driver's module. A module is imported at its first use."""
_EXTRAS = {"awslogs": "aws", "gcplogs": "gcp"}


def main(path: str, files: Sequence[str]) -> None:
    """Serve the listening socket that is stdin.

    Args:
        path: Where the socket is bound.
        files: The credentials and authorities that it may read.
    """
    close_all_but({0, 1, 2})
    os.fchmod(2, 0o600)
    faulthandler.enable()
    os.chdir("/")
    logging.basicConfig(format="%(asctime)s %(message)s")
    visible = set(enter_sandbox([path, *files])) - {path}
    threading.stack_size(STACK_BYTES)
    listener = socket.socket(fileno=0)
    busy_at = time.monotonic()
    listener.settimeout(ACCEPT_TIMEOUT_S)
    with listener:
        while time.monotonic() < busy_at + IDLE_S and not is_replaced(path):
            if any(map(is_replaced, visible)):
                os._exit(0)  # The next shipper sees the new token or name server. The copier sends its entries again.
            with contextlib.suppress(TimeoutError):
                threading.Thread(target=_serve, args=(listener.accept()[0],)).start()
            if os.fstat(2).st_size > LOG_BYTES_MAX:
                os.ftruncate(2, 0)
            if threading.active_count() > 1:
                busy_at = time.monotonic()


def _serve(copier: socket.socket) -> None:
    with copier, copier.makefile("rb") as lines, contextlib.suppress(ConnectionError), contextlib.ExitStack() as stack:
        try:
            driver, subject = msgspec.json.decode(lines.readline(), type=tuple[str, LogSubject])
            destination = _destination(driver, subject)
            stack.callback(destination.close)
            destination.open()
        except (
            Exception
        ) as error:  # Whatever a destination's client raises is the reason why the container cannot start.
            copier.sendall(f"{printable(str(error) or repr(error)):.1000}\n".encode())
            return
        copier.sendall(b"\n")
        has_ring = subject.config.get("mode") == "non-blocking"
        Session(copier, destination, f"{driver} of {subject.name}", has_ring=has_ring).run()


def _destination(driver: str, subject: LogSubject) -> Destination:
    """Create a driver's destination. Raises ImportError, with the remedy, if its library is not installed."""
    try:
        module = importlib.import_module(f"{__package__}.{driver}")
    except ModuleNotFoundError as error:
        if driver not in _EXTRAS:
            raise
        remedy = f"pip install 'ishmael[{_EXTRAS[driver]}]'"
        raise ImportError(f"the log driver {driver} needs a library that is not installed: {remedy}") from error
    destination: Destination = getattr(module, _DESTINATIONS[driver])(subject)
    return destination
