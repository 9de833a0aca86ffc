"""The network namespace that has a rootless engine's bridges, and the program that connects it to the host's network.

An ordinary user may not create interfaces on the host. slirp4netns or pasta reads packets from a tap interface in the
namespace, and repeats them through ordinary sockets. Neither leads to the host's loopback addresses.
"""

import logging
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import trio

from engine.config.daemon import ConfigError
from engine.drivers.linux.network.namespaces import NamespaceThread
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.supervisor import kernel

logger = logging.getLogger(__name__)

INTERFACE = "uplink"
_NET = "169.254.213"
"""Link-local, so that the namespace's own addresses hide no host that a container may want to reach."""
ARGUMENTS = {
    "slirp4netns": f"--configure --mtu 65520 --cidr {_NET}.0/24 --disable-host-loopback --disable-dns --enable-sandbox "
    f"--enable-seccomp --exit-fd 0 --netns-type path NAMESPACE {INTERFACE}",
    "pasta": f"--foreground --quiet --config-net --ipv4-only -I {INTERFACE} -a {_NET}.100 -n 24 -g {_NET}.2 "
    "--no-map-gw -t none -u none -T none -U none --netns NAMESPACE",
}
"""The arguments by program, in the order of preference: slirp4netns also starts on a host that has no route yet."""
_SETPRIV_OPTIONS = {"slirp4netns": ("--rgid", "1", "--keep-groups"), "pasta": ("--pdeathsig", "KILL")}
"""A container with `--pid host` must not enter the root of slirp4netns, which has the user's sockets in /run. The
kernel refuses that if the real group differs from the effective one. It then also clears the parent-death signal, so
slirp4netns watches its standard input instead. pasta makes itself undumpable."""
READY_S, POLL_S = 10.0, 0.01
RESTART_DELAY_S_MIN, RESTART_DELAY_S_MAX = 0.1, 30.0


class Uplink:
    """The namespace and its program, which is a key of ARGUMENTS, or "" for the first that is installed."""

    def __init__(self, exec_root: str, program: str) -> None:
        self._path = f"{exec_root}/network"
        self._log = Path(exec_root, "uplink.log")
        self._candidates = [program] if program else list(ARGUMENTS)

    def open(self) -> int:
        """Return a descriptor of the namespace, creating it if necessary. Raises OSError.

        A mount keeps it for the next engine, as long as the supervisor runs.
        """
        if not os.path.ismount(self._path):
            with ThreadPoolExecutor(1) as thread:  # it cannot return to the host's namespace
                thread.submit(self._create).result()
        return os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)

    def _create(self) -> None:
        kernel.unshare(kernel.CLONE_NEWNET)
        with transport.open_socket(transport.ROUTE) as route:
            transport.transact(route, [links.set_up(links.index_of(route, "lo"))])
        Path(self._path).touch()
        kernel.mount(b"/proc/thread-self/ns/net", os.fsencode(self._path), None, kernel.MS_BIND)

    def program(self) -> str:
        """Return the name of the program to run. Raises ConfigError."""
        installed = next(filter(shutil.which, self._candidates), None)
        if installed is None:
            packages = " or ".join(self._candidates).replace("pasta", "passt")
            raise ConfigError(f"a rootless engine needs a network helper: install the package {packages}")
        return installed

    async def run(self, inside: NamespaceThread, attempted: trio.Event) -> None:
        """Keep the program running until cancelled.

        `attempted` is set when the namespace has its route or the first attempt has failed. Everything except outgoing
        connections works without the program.
        """
        delay_s = RESTART_DELAY_S_MIN
        while True:
            started_at = trio.current_time()
            try:
                status = await self._run_once(name := self.program(), inside, attempted)
            finally:
                attempted.set()
            output = " ".join(self._log.read_text(errors="replace")[-400:].split())
            logger.error("containers cannot reach other hosts, because %s ended with %d: %s", name, status, output)
            delay_s = (
                RESTART_DELAY_S_MIN
                if trio.current_time() - started_at > RESTART_DELAY_S_MAX
                else min(2 * delay_s, RESTART_DELAY_S_MAX)
            )
            await trio.sleep(delay_s)

    async def _run_once(self, name: str, inside: NamespaceThread, attempted: trio.Event) -> int:
        process = self._spawn(name)
        try:
            with open(kernel.pidfd_open(process.pid), "rb", buffering=0) as ended:  # noqa: ASYNC230 - not a file
                with trio.move_on_after(READY_S):
                    while process.poll() is None and not await inside.call(_has_route):  # noqa: ASYNC110 - no event
                        await trio.sleep(POLL_S)
                attempted.set()
                await trio.lowlevel.wait_readable(ended)
        finally:
            process.kill()
            process.communicate()  # It also closes the pipe.
        return process.returncode

    def _spawn(self, name: str) -> subprocess.Popen[bytes]:
        # The kernel kills pasta when the thread that started it ends, so this runs on the main thread.
        arguments = (self._path if word == "NAMESPACE" else word for word in ARGUMENTS[name].split())
        command = ["setpriv", *_SETPRIV_OPTIONS[name], name, *arguments]
        with self._log.open("wb") as log:
            return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True)


def _has_route() -> bool:
    return f"{INTERFACE}\t00000000" in Path("/proc/thread-self/net/route").read_text()
