"""Port: git repositories on other machines, as sources of builds."""

from __future__ import annotations

from typing import Protocol

import msgspec


class Repository(msgspec.Struct, frozen=True, kw_only=True):
    """A repository's address and credentials.

    url: with a scheme, or `user@host:path`. authorization: the value of an HTTP header, a secret. agent: the path of an
    ssh agent's socket. Host keys of ssh servers are not checked, as in BuildKit.
    """

    url: str
    authorization: str = ""
    agent: str = ""

    def __repr__(self) -> str:
        return "Repository(***)"


class Checkout(msgspec.Struct, frozen=True, kw_only=True):
    """What to check out.

    reference: a branch, a tag or a commit; "" for the default branch. checksum: the expected commit, or its first
    digits. keep_git: keep the directory `.git`. commit_times: set the files' times to the time of the commit.
    """

    reference: str = ""
    checksum: str = ""
    keep_git: bool = False
    submodules: bool = True
    commit_times: bool = False


class Commit(msgspec.Struct, frozen=True, kw_only=True):
    """id: hexadecimal. time_s: of its committer. text: git's object. reference: the full name by which it was found.
    tag_id, tag_text: of that name's tag object, if it is an annotated tag."""

    id: str
    time_s: int
    text: str
    reference: str = ""
    tag_id: str = ""
    tag_text: str = ""


class Repositories(Protocol):
    async def check_out(self, repository: Repository, wanted: Checkout, directory: str) -> Commit:
        """Check out into an empty directory and return the commit. Raises DriverError with git's message, without
        secrets, also if the server sends nothing for a minute."""
        ...
