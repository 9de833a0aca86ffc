"""Worker task: checks a repository out with the host's `git`.

git runs without the host's configuration and without prompts, and does not use transports that name local files or
programs. Secrets are passed in its environment, which other users cannot read.

Source: moby/buildkit source/git/source.go, util/gitutil.
"""

import os
import string
import subprocess
from contextlib import suppress
from urllib.parse import urlsplit

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tasks.fields import CheckoutFields, CommitInfo
from engine.lib.removal import remove_path

SILENCE_S = 60
"""A transfer fails if the server sends less than a kilobyte per second for this long."""
_NO_SHALLOW_MESSAGES = ("shallow", "--depth", "not our ref", "unadvertised object")
"""Git's error messages for servers that cannot send single commits."""
_OUTAGE_MESSAGES = (
    *(f"{prefix} {status}" for prefix in ("returned error:", "HTTP") for status in (408, 429, 500, 502, 503, 504)),
    *("Empty reply from server", "Connection reset by peer", "transfer closed with", "early EOF"),
)
"""Git's error messages for a server that is busy or has dropped the connection. Its exit status is always the same."""
_OUTPUT_BYTES_MAX = 1 << 20
_TIME_DIGITS_MAX = 10


def check_out(fields: CheckoutFields[str, int]) -> CommitInfo:
    """Check out into an empty directory, and return the commit."""
    directory = fields["directory"]
    checksum = fields["checksum"]
    if checksum and not _is_hexadecimal(checksum):
        raise TaskError("invalid", f"invalid checksum {checksum} for Git URL, expected hex commit hash")
    if fields["reference"].startswith("-"):
        raise TaskError("invalid", f"invalid git ref {fields['reference']}")
    os.umask(0o022)
    os.chdir(directory)
    git = _Git(fields["url"], _environment(fields), is_restricted=fields["is_restricted"])
    reference, object_id = git.find(fields["reference"])
    object_format = "sha256" if len(object_id) == 64 else "sha1"
    git.run("-c", "init.defaultBranch=master", "init", "--quiet", f"--object-format={object_format}")
    git.run("remote", "add", "--", "origin", git.url)
    fetched = git.fetch(reference)
    commit = git.run("rev-parse", "--verify", f"{fetched}^{{commit}}")
    fetched_id = git.run("rev-parse", fetched)
    # An annotated tag may be given by its own hash.
    if not commit.startswith(checksum) and not fetched_id.startswith(checksum):
        raise TaskError("invalid", f"expected checksum to match {checksum}, got {commit}")
    git.run("-c", "advice.detachedHead=false", "checkout", "--quiet", commit)
    if name := fields["pinned_reference"] or (reference if reference.startswith("refs/") else ""):
        # Builds take their version from `git describe`, and a fetch stores the reference only in FETCH_HEAD.
        git.run("update-ref", name if name.startswith("refs/") else f"refs/heads/{name}", fetched_id)
    if fields["submodules"]:
        git.update_submodules()
    text = git.run("cat-file", "commit", commit)
    tag_id = fetched_id if fetched_id != commit else ""
    tag_text = git.run("cat-file", "tag", tag_id) + "\n" if tag_id else ""
    time_s = _commit_time(text)
    if fields["commit_times"]:
        _set_times(directory, time_s * 1_000_000_000)
    _remove_git(directory, fields["keep_git"])
    return {
        "id": commit,
        "time_s": time_s,
        "text": f"{text}\n",
        "reference": reference,
        "tag_id": tag_id,
        "tag_text": tag_text,
    }


class _Git:
    """git in the working directory, for one remote repository."""

    def __init__(self, url: str, environment: dict[str, str], *, is_restricted: bool) -> None:
        self.url = url
        self._environment = environment
        self._is_restricted = is_restricted

    def find(self, reference: str) -> tuple[str, str]:
        """Return the full name of a reference, and the id of its object.

        A commit is its own name. A branch is preferred to a tag, as in `git checkout`.
        """
        if len(reference) in (40, 64) and _is_hexadecimal(reference) and reference == reference.lower():
            return reference, reference
        if not reference:
            lines = self.run("ls-remote", "--symref", "--", self.url, "HEAD").splitlines()
            for line in lines:
                if line.startswith("ref: ") and line.endswith("\tHEAD"):
                    return line.removeprefix("ref: ").removesuffix("\tHEAD"), lines[-1].partition("\t")[0]
            raise TaskError("system", f"could not find default branch for repository: {self.url}")
        name = reference.removeprefix("refs/")
        output = self.run("ls-remote", "--", self.url, reference)
        rows = (line.partition("\t") for line in output.splitlines())
        object_ids = {remote_name: object_id for object_id, _, remote_name in rows}
        for candidate in (f"refs/{name}", f"refs/heads/{name}", f"refs/tags/{name}"):
            if candidate in object_ids:
                return candidate, object_ids[candidate]
        raise TaskError("not found", f"repository does not contain ref {reference}, output: {output!r}")

    def fetch(self, reference: str) -> str:
        """Fetch a reference, shallowly if the server can do that, and return a name for it that git understands."""
        for depth in (("--depth=1",), ()):
            if self._try_partial("fetch", "--quiet", *depth, "--no-tags", "--", "origin", reference):
                return "FETCH_HEAD"
        self.run("fetch", "--quiet", "--tags", "--", "origin", "+refs/heads/*:refs/remotes/origin/*")
        return reference

    def update_submodules(self) -> None:
        """Check all submodules out, with their history only if a server cannot send single commits."""
        command = ("submodule", "update", "--init", "--recursive")
        if not self._try_partial(*command, "--depth=1"):
            self.run(*command, "--no-recommend-shallow")

    def _try_partial(self, *arguments: str) -> bool:
        """Run git, and return False if it fails because a server can only send everything."""
        try:
            self.run(*arguments)
        except TaskError as error:
            if not any(message in error.message for message in _NO_SHALLOW_MESSAGES):
                raise
            return False
        return True

    def run(self, *arguments: str) -> str:
        """Run git and return its output. Raises TaskError with git's error message."""
        result = subprocess.run(("git", *arguments), env=self._environment, capture_output=True, check=False)
        if result.returncode:
            reason = f"git stderr:\n{_text(result.stderr)}: exit status {result.returncode}"
            message = f"failed to fetch remote {self.url}: {reason}"
            if self._is_restricted and any(f"transport '{name}' not allowed" in reason for name in ("ssh", "git")):
                raise TaskError("forbidden", f"builder.egress allows Git only over HTTP and HTTPS: {message}")
            is_outage = any(text in reason for text in _OUTAGE_MESSAGES)
            raise TaskError("unavailable" if is_outage else "system", message)
        return _text(result.stdout)


def _environment(fields: CheckoutFields[str, int]) -> dict[str, str]:
    # In the sandbox, /proc/self/fd lists the worker's descriptors, also for its children.
    host_keys = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
    if fields["known_hosts"] is not None:
        host_keys = f"-o StrictHostKeyChecking=yes -o UserKnownHostsFile=/proc/self/fd/{fields['known_hosts']}"
    settings = {"http.lowSpeedLimit": "1000", "http.lowSpeedTime": str(SILENCE_S), "safe.directory": "*"}
    if fields["authorization"]:
        url = urlsplit(fields["url"])
        settings[f"http.{url.scheme}://{url.netloc}/.extraheader"] = f"Authorization: {fields['authorization']}"
    environment = {
        **fields["environment"],
        "LC_ALL": "C",
        "HOME": "/dev/null",
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_CONFIG_GLOBAL": "/dev/null",
        "GIT_ALLOW_PROTOCOL": "http:https" if fields["is_restricted"] else "http:https:ssh:git",
        "GIT_TERMINAL_PROMPT": "0",
        "GIT_SSH_COMMAND": f"ssh -F /dev/null -o IdentityFile=none -o ConnectTimeout={SILENCE_S} {host_keys}",
        "GIT_CONFIG_COUNT": str(len(settings)),
    }
    for number, (name, value) in enumerate(settings.items()):
        environment |= {f"GIT_CONFIG_KEY_{number}": name, f"GIT_CONFIG_VALUE_{number}": value}
    if fields["agent"] is not None:
        environment["SSH_AUTH_SOCK"] = f"/proc/self/fd/{fields['agent']}"
    return environment


def _is_hexadecimal(text: str) -> bool:
    return not text.strip(string.hexdigits)


def _text(output: bytes) -> str:
    return output[:_OUTPUT_BYTES_MAX].decode(errors="replace").strip()


def _commit_time(commit: str) -> int:
    """Return the seconds in `committer NAME <EMAIL> SECONDS ZONE`; 0 if there are none."""
    for line in commit.splitlines():
        if line.startswith("committer "):
            seconds = line.rpartition(" ")[0].rpartition(" ")[2]
            return int(seconds) if seconds.isascii() and seconds.isdecimal() and len(seconds) <= _TIME_DIGITS_MAX else 0
    return 0


def _set_times(directory: str, time_ns: int) -> None:
    for folder, folders, files in os.walk(directory):
        for name in (*folders, *files):
            os.utime(f"{folder}/{name}", ns=(time_ns, time_ns), follow_symlinks=False)


def _remove_git(directory: str, keep: bool) -> None:
    """Remove all of `.git`, or only the files that differ between two checkouts of the same commit."""
    if not keep:
        remove_path(f"{directory}/.git")
        return
    for name in ("FETCH_HEAD", "ORIG_HEAD", "logs"):
        with suppress(NotADirectoryError):
            remove_path(f"{directory}/.git/{name}")
