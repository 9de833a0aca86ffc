"""Implements `Repositories`: runs git in the sandbox (storage/tasks/git.py).

git and ssh have the network and no capability. Of the host, they see its programs and the settings for names and
certificates, read-only.
"""

import base64
import contextlib
import os
import shutil
import socket
from pathlib import Path
from urllib.parse import unquote, urlsplit, urlunsplit

import msgspec

from engine.drivers.interfaces.repositories import Checkout, Commit, Repository
from engine.drivers.linux.sandbox.host_files import PROGRAM_DIRECTORIES, SETTINGS
from engine.drivers.linux.sandbox.launcher import Launcher, Task
from engine.drivers.linux.sandbox.policy import FILE_CALLS, PROGRAM_CALLS, TREE_CALLS, Policy
from engine.drivers.linux.sandbox.trees import Bind, Mounted, OpenFile
from engine.drivers.linux.storage.git_proxy import git_proxy
from engine.drivers.linux.storage.tasks.fields import CheckoutFields, CommitInfo
from engine.drivers.linux.supervisor import kernel
from engine.lib.errors import DriverError, ErrorKind

POLICY = Policy(
    syscalls=FILE_CALLS | TREE_CALLS | PROGRAM_CALLS,
    may_fork=True,
    socket_families=(socket.AF_INET, socket.AF_INET6),
    processes=256,
)
_WITH_AGENT = msgspec.structs.replace(POLICY, socket_families=(*POLICY.socket_families, socket.AF_UNIX))
CHECK_OUT = Task(
    "engine.drivers.linux.storage.tasks.git:check_out", CheckoutFields[Mounted, OpenFile], CommitInfo, POLICY
)
_PROXIES = ("http_proxy", "https_proxy", "no_proxy", "all_proxy")
_PREFIX_DIRECTORIES = ("lib", "libexec", "share/git-core", "ssl/cacert.pem", "ssl/certs")
"""The paths to show in the prefix of a program installed elsewhere. In ~/.local, `share` has all of a user's data."""


class LinuxRepositories:
    """Implements `Repositories`."""

    def __init__(self, launcher: Launcher) -> None:
        self._launcher = launcher

    async def check_out(self, repository: Repository, checkout: Checkout, directory: str) -> Commit:
        if repository.guard is None:
            proxies = _inherited(*_PROXIES, *map(str.upper, _PROXIES))
            return await self._run(repository, checkout, directory, proxies)
        async with git_proxy(repository.guard) as proxies:
            return await self._run(repository, checkout, directory, proxies)

    async def _run(self, repository: Repository, checkout: Checkout, directory: str, proxies: dict[str, str]) -> Commit:
        url, credentials = _without_credentials(repository.url)
        with contextlib.ExitStack() as stack:
            agent = None
            if repository.agent:
                agent = OpenFile(os.open(repository.agent, os.O_PATH | os.O_CLOEXEC))
                stack.callback(os.close, agent.fd)
            known_hosts = None
            if repository.known_hosts:
                known_hosts = OpenFile(kernel.memfd_create("known_hosts"))
                stack.callback(os.close, known_hosts.fd)
                os.write(known_hosts.fd, repository.known_hosts.encode())
            task = msgspec.structs.replace(CHECK_OUT, policy=_WITH_AGENT) if agent else CHECK_OUT
            call = task(
                **msgspec.structs.asdict(checkout),
                directory=Bind(directory, writable=True),
                url=url,
                authorization=repository.authorization or credentials,
                agent=agent,
                known_hosts=known_hosts,
                environment=_inherited("PATH") | proxies,
                is_restricted=repository.guard is not None,
            )
            try:
                return Commit(**await self._launcher.run(call, trees=_host_trees()))
            except DriverError as error:
                error.retriable = error.kind is ErrorKind.UNAVAILABLE
                raise


def _inherited(*names: str) -> dict[str, str]:
    return {name: os.environ[name] for name in names if name in os.environ}


def _host_trees() -> list[Bind]:
    """Return what git and ssh need of the host. Raises DriverError if there is no git."""
    git = shutil.which("git")
    ssh = shutil.which("ssh")
    if git is None:
        raise DriverError("git", "git is not installed on this host", kind=ErrorKind.NOT_IMPLEMENTED)
    programs = set(PROGRAM_DIRECTORIES)
    for program in filter(None, (git, ssh)):
        for path in (Path(program), Path(program).resolve()):
            if not any(map(path.is_relative_to, PROGRAM_DIRECTORIES)):  # It has a prefix of its own.
                programs.add(str(path.parent))
                programs.update(str(path.parent.parent / name) for name in _PREFIX_DIRECTORIES)
    return [
        *(Bind(path, target=path, optional=True, executable=True) for path in sorted(programs)),
        *(Bind(path, target=path, optional=True) for path in SETTINGS),
        Bind("/dev/null", target="/dev/null", is_device=True, writable=True),
        Bind("/dev/urandom", target="/dev/urandom", is_device=True),
    ]


def _without_credentials(url: str) -> tuple[str, str]:
    """Move a URL's credentials into an Authorization header, so that the process list does not show them.

    Returns:
        The URL without credentials, and the header's value or "".
    """
    parts = urlsplit(url) if "://" in url else None
    if parts is None or parts.scheme not in ("http", "https") or "@" not in parts.netloc:
        return url, ""
    user, _, host = parts.netloc.rpartition("@")
    encoded = base64.b64encode(unquote(user if ":" in user else f"{user}:").encode()).decode()
    return urlunsplit(parts._replace(netloc=host)), f"basic {encoded}"
