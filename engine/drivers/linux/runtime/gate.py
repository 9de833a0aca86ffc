"""The gate at which a container's first process waits while the engine joins its networks.

The gate is a pipe. The process reads one byte from it before its first mount. Only the engine has the other end, so
the process reads the end of the file, and exits, if the engine fails, is cancelled or dies.
"""

import errno
import os
from collections.abc import Awaitable, Callable

import trio

from engine.drivers.interfaces.runtime import Launch, Prerequisite
from engine.drivers.linux.runtime.scope_plan import scope_of
from engine.lib.errors import DriverError
from engine.lib.files import closing_fd


def may_wait(launch: Launch) -> bool:
    """Whether the process may be created before its prerequisite is met.

    No other container may see it, and no other program (a runtime, systemd, a log server) may learn of a start that can
    still be withdrawn. The caller has excluded plugins and the namespaces of other containers
    (reactors/container/start.py).
    """
    linux = launch.spec.get("linux") or {}
    namespaces = {entry["type"]: entry.get("path") or "" for entry in linux.get("namespaces") or ()}
    is_alone = namespaces.get("pid") == "" and "user" not in namespaces
    logs_here = bool(launch.log.path) or launch.log.driver == "none"
    return is_alone and logs_here and launch.runtime == "native" and not scope_of(linux.get("cgroupsPath") or "")


async def start_behind(prerequisite: Prerequisite, start: Callable[[int], Awaitable[int]]) -> int:
    """Run a start and its prerequisite to their ends, and return the pid.

    `start` gets the gate, which opens when the prerequisite has returned. If both fail, the prerequisite's error is
    raised.
    """
    errors: list[Exception] = []
    withdrawn = False
    gate, opener = os.pipe()

    async def open_gate() -> None:
        try:
            await prerequisite()
            os.write(opener, b"!")
        except Exception as error:
            errors.insert(0, error)
        finally:
            os.close(opener)

    with closing_fd(gate):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(open_gate, name="gate")
            try:
                pid = await start(gate)
            except DriverError as error:
                withdrawn = error.errno == errno.ECANCELED
                if not withdrawn:
                    errors.append(error)
            except Exception as error:
                errors.append(error)
        if withdrawn and not errors:
            # This gate is open. The request has met the process of an earlier attempt, which had not left its own yet.
            return await start(gate)
    if errors:
        raise errors[0]
    return pid
