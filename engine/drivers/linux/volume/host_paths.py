"""Sources of bind mounts: a missing one is created for `-v`, and refused for `--mount`."""

from __future__ import annotations

import errno
import os

import trio

from engine.errors import Fault, PortError


class LinuxHostPaths:
    """The HostPaths port. Source of the messages: moby volume/mounts/validate.go, linux_parser.go."""

    async def ensure(self, path: str, *, create: bool) -> None:
        if os.path.exists(path):
            return
        if not create:
            raise PortError(
                "bind",
                f'invalid mount config for type "bind": bind source path does not exist: {path}',
                fault=Fault.INVALID,
            )
        try:
            os.makedirs(path, 0o755, exist_ok=True)
        except OSError as error:
            raise _not_made(path, error.errno or 0) from error
        except RecursionError as error:  # makedirs calls itself for each folder of the path
            raise _not_made(path, errno.ENAMETOOLONG) from error
        except ValueError as error:  # a zero byte
            raise _not_made(path, errno.EINVAL) from error

    async def relabel(self, path: str, label: str) -> None:
        from engine.drivers.linux.selinux import relabel

        await trio.to_thread.run_sync(relabel, path, label, abandon_on_cancel=True)


def _not_made(path: str, number: int) -> PortError:
    words = os.strerror(number).lower()
    return PortError("bind", f"error while creating mount source path '{path}': mkdir {path}: {words}", errno=number)
