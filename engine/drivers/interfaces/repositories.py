"""The interface to remote git repositories, as sources of builds."""

from typing import Protocol, override

import msgspec

from engine.drivers.interfaces.egress import Guard


class Repository(msgspec.Struct, frozen=True, kw_only=True):
    """A repository's address and credentials.

    Attributes:
        url: The URL, with a scheme, or `user@host:path`.
        authorization: The value of the HTTP header. It is a secret.
        agent: The path of an ssh agent's socket.
        known_hosts: The keys that ssh servers must have, in the format of that file. As in BuildKit, "" accepts any.
        guard: Must admit each connection, also for redirects and submodules. Only HTTP and HTTPS then work.
    """

    url: str
    authorization: str = ""
    agent: str = ""
    known_hosts: str = ""
    guard: Guard | None = None

    @override
    def __repr__(self) -> str:
        return "Repository(***)"


class Checkout(msgspec.Struct, frozen=True, kw_only=True):
    """What to check out.

    Attributes:
        reference: A branch, a tag or a commit; "" for the default branch.
        pinned_reference: The branch or tag that a commit in `reference` stands for. Only `.git` gets this name.
        checksum: The expected commit id, or a prefix of it.
        keep_git: Keep the directory `.git`.
        commit_times: Set the files' times to the time of the commit.
    """

    reference: str = ""
    pinned_reference: str = ""
    checksum: str = ""
    keep_git: bool = False
    submodules: bool = True
    commit_times: bool = False


class Commit(msgspec.Struct, frozen=True, kw_only=True):
    """The commit that was checked out.

    Attributes:
        id: The commit's id, in hexadecimal.
        time_s: The committer's Unix time.
        text: The raw commit object.
        reference: The full name by which it was found.
        tag_id: The id of that name's tag object, if it is an annotated tag.
        tag_text: The raw tag object.
    """

    id: str
    time_s: int
    text: str
    reference: str = ""
    tag_id: str = ""
    tag_text: str = ""


class Repositories(Protocol):
    """Fetches git repositories."""

    async def check_out(self, repository: Repository, checkout: Checkout, directory: str) -> Commit:
        """Check out into an empty directory, and return the commit.

        Raises:
            DriverError: Git failed, or the server sent nothing for a minute. The message contains no secrets.
        """
        ...
