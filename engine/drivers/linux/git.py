"""Port Repositories, with the host's `git`.

Repositories are not trusted: git runs without the host's configuration and without prompts, and does not use transports
that name local files or programs. Secrets are passed in git's environment, which other users cannot read.
Source: moby/buildkit source/git/source.go, util/gitutil.
"""

from __future__ import annotations

import base64
import os
import shutil
import signal
import subprocess
from contextlib import suppress
from functools import partial
from urllib.parse import unquote, urlsplit, urlunsplit

import trio

from engine.aggregates.values import regexp
from engine.drivers.ports.repositories import Checkout, Commit, Repository
from engine.errors import Fault, PortError

_COMMIT = regexp.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
_CHECKSUM = regexp.compile(r"[0-9a-fA-F]+")
_DEFAULT_BRANCH = regexp.compile(r"(?m)^ref: (\S+)\tHEAD$")
_PROXIES = ("http_proxy", "https_proxy", "no_proxy", "all_proxy")
_WHOLE_ONLY = ("shallow", "--depth", "not our ref", "unadvertised object")
"""Git's error messages for servers that cannot send single commits."""
_OUTPUT_BYTES_MAX = 1 << 20
SILENCE_S = 60
"""A transfer fails if the server sends less than a kilobyte per second for this long."""


class LinuxRepositories:
    """See engine/drivers/ports/repositories.py."""

    async def check_out(self, repository: Repository, wanted: Checkout, directory: str) -> Commit:
        git = _Git(repository, directory)
        if wanted.checksum and not _CHECKSUM.fullmatch(wanted.checksum):
            words = f"invalid checksum {wanted.checksum} for Git URL, expected hex commit hash"
            raise PortError("git", words, fault=Fault.INVALID)
        if wanted.reference.startswith("-"):
            raise PortError("git", f"invalid git ref {wanted.reference}", fault=Fault.INVALID)
        reference = await git.find(wanted)
        await git.run("-c", "init.defaultBranch=master", "init", "--quiet")
        await git.run("remote", "add", "--", "origin", git.url)
        fetched = await git.fetch(reference)
        commit = await git.run("rev-parse", "--verify", f"{fetched}^{{commit}}")
        if not commit.startswith(wanted.checksum):
            # An annotated tag may be given by its own hash.
            tag = await git.run("rev-parse", fetched)
            if not tag.startswith(wanted.checksum):
                words = f"expected checksum to match {wanted.checksum}, got {commit}"
                raise PortError("git", words, fault=Fault.INVALID)
        await git.run("-c", "advice.detachedHead=false", "checkout", "--quiet", commit)
        if wanted.submodules:
            await git.run("submodule", "update", "--init", "--recursive", "--depth=1")
        text = await git.run("cat-file", "commit", commit)
        time = regexp.search(r"(?m)^committer .* ([0-9]{1,10}) \S+$", text)
        seconds = int(time[1]) if time else 0
        if wanted.commit_times:
            await trio.to_thread.run_sync(_set_times, directory, seconds * 1_000_000_000)
        await trio.to_thread.run_sync(_remove_git, directory, wanted.keep_git)
        return Commit(id=commit, time_s=seconds, text=f"{text}\n")


class _Git:
    """git in one directory, for one remote repository."""

    def __init__(self, repository: Repository, directory: str) -> None:
        self.url, credentials = _without_credentials(repository.url)
        self._directory = directory
        self._repository = repository
        self._authorization = repository.authorization or credentials

    async def find(self, wanted: Checkout) -> str:
        """Return the full name of a reference; a commit is returned unchanged. A branch is preferred to a tag, as in
        `git checkout`."""
        if _COMMIT.fullmatch(wanted.reference):
            return wanted.reference
        if not wanted.reference:
            found = _DEFAULT_BRANCH.search(await self.run("ls-remote", "--symref", "--", self.url, "HEAD"))
            if found is None:
                raise PortError("git", f"could not find default branch for repository: {self.url}")
            return found[1]
        name = wanted.reference.removeprefix("refs/")
        answer = await self.run("ls-remote", "--", self.url, wanted.reference)
        there = {line.partition("\t")[2] for line in answer.splitlines()}
        candidates = (f"refs/{name}", f"refs/heads/{name}", f"refs/tags/{name}")
        full = next((candidate for candidate in candidates if candidate in there), None)
        if full is None:
            words = f"repository does not contain ref {wanted.reference}, output: {answer!r}"
            raise PortError("git", words, fault=Fault.NOT_FOUND)
        return full

    async def fetch(self, reference: str) -> str:
        """Fetch a reference and return a name for it that git understands. Only one commit is fetched, or more if the
        server cannot send single commits."""
        for depth in (("--depth=1",), ()):
            try:
                await self.run("fetch", "--quiet", *depth, "--no-tags", "--", "origin", reference)
            except PortError as error:
                if not any(words in error.message for words in _WHOLE_ONLY):
                    raise
            else:
                return "FETCH_HEAD"
        await self.run("fetch", "--quiet", "--tags", "--", "origin", "+refs/heads/*:refs/remotes/origin/*")
        return reference

    async def run(self, *arguments: str) -> str:
        """Run git and return its output. Raises PortError with git's error message."""
        command = ("git", *arguments)
        try:
            async with trio.open_nursery() as nursery:
                process = await nursery.start(
                    partial(
                        trio.run_process, command, cwd=self._directory, env=self._environment(), check=False,
                        stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True, deliver_cancel=_kill,
                    )
                )  # fmt: skip
                said: list[str] = []
                nursery.start_soon(_read, process.stderr, said)
                output: list[str] = []
                await _read(process.stdout, output)
        except* FileNotFoundError as errors:
            raise PortError("git", "git is not installed on this host", fault=Fault.NOT_IMPLEMENTED) from errors
        if process.returncode:
            words = f"failed to fetch remote {self.url}: git stderr:\n{said[0]}: exit status {process.returncode}"
            raise PortError("git", words)
        return output[0]

    def _environment(self) -> dict[str, str]:
        """With `-i`, ssh does not try the keys of the host's root, but only the client's agent."""
        unchecked = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
        proxies = [name for each in _PROXIES for name in (each, each.upper())]
        settings = {"http.lowSpeedLimit": "1000", "http.lowSpeedTime": str(SILENCE_S), "safe.directory": "*"}
        if self._authorization:
            parts = urlsplit(self.url)
            settings[f"http.{parts.scheme}://{parts.netloc}/.extraheader"] = f"Authorization: {self._authorization}"
        own = {
            "PATH": os.environ.get("PATH", os.defpath),
            "LC_ALL": "C",
            "HOME": "/dev/null",
            "GIT_CEILING_DIRECTORIES": os.path.dirname(os.path.realpath(self._directory)),
            "GIT_CONFIG_NOSYSTEM": "1",
            "GIT_CONFIG_GLOBAL": "/dev/null",
            "GIT_ALLOW_PROTOCOL": "http:https:ssh:git",  # not the repositories of the host
            "GIT_TERMINAL_PROMPT": "0",
            "GIT_SSH_COMMAND": f"ssh -F /dev/null -i /dev/null -o ConnectTimeout={SILENCE_S} {unchecked}",
            "GIT_CONFIG_COUNT": str(len(settings)),
            **{name: os.environ[name] for name in proxies if name in os.environ},
        }
        for number, (name, value) in enumerate(settings.items()):
            own |= {f"GIT_CONFIG_KEY_{number}": name, f"GIT_CONFIG_VALUE_{number}": value}
        return own | ({"SSH_AUTH_SOCK": self._repository.agent} if self._repository.agent else {})


async def _kill(process: trio.Process) -> None:
    """Kill git and the transports that it started."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


async def _read(stream: trio.abc.ReceiveStream, into: list[str]) -> None:
    """Read a stream to its end and keep the first mebibyte."""
    kept = bytearray()
    async for data in stream:
        kept += data[: _OUTPUT_BYTES_MAX - len(kept)]
    into.append(kept.decode(errors="replace").strip())


def _without_credentials(url: str) -> tuple[str, str]:
    """Return (the URL without credentials, a header's value). With credentials in the URL, other users would see them
    in the process list."""
    parts = urlsplit(url) if "://" in url else None
    if parts is None or parts.scheme not in ("http", "https") or "@" not in parts.netloc:
        return url, ""
    user, _, host = parts.netloc.rpartition("@")
    encoded = base64.b64encode(unquote(user if ":" in user else f"{user}:").encode()).decode()
    return urlunsplit(parts._replace(netloc=host)), f"basic {encoded}"


def _set_times(directory: str, time_ns: int) -> None:
    for folder, folders, files in os.walk(directory):
        for name in (*folders, *files):
            os.utime(f"{folder}/{name}", ns=(time_ns, time_ns), follow_symlinks=False)


def _remove_git(directory: str, keep: bool) -> None:
    """Remove all of `.git`, or only the files that differ between two checkouts of the same commit."""
    if not keep:
        shutil.rmtree(f"{directory}/.git", ignore_errors=True)
        return
    for name in ("FETCH_HEAD", "ORIG_HEAD", "logs"):
        with suppress(FileNotFoundError, NotADirectoryError):
            path = f"{directory}/.git/{name}"
            shutil.rmtree(path) if os.path.isdir(path) else os.unlink(path)
