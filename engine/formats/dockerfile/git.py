"""References to git repositories: `https://host/repo.git#ref:folder`, `git@host:repo`, with BuildKit's query keys.

Source: BuildKit's frontend/dockerfile/dfgitutil and util/gitutil.
"""

from collections.abc import Mapping
from urllib.parse import SplitResult, parse_qs, urlsplit

import msgspec

from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.llb.operations import Source
from engine.lib.gocompat import regexp
from engine.lib.gocompat.slash_paths import join
from engine.lib.gocompat.strconv import boolean
from engine.lib.gocompat.text import quoted

_SCHEMES = frozenset({"http", "https", "ssh", "git"})
_PROTOCOL = regexp.compile(r"([a-zA-Z0-9]+)://")
_SSH = regexp.compile(r"([a-zA-Z0-9-_]+)@([a-zA-Z0-9-.]+):(.*?)(?:\?(.*?))?(?:#(.*))?")


class GitReference(msgspec.Struct, frozen=True, kw_only=True):
    """A git repository, with what to check out of it.

    Attributes:
        remote: The URL for git.
        reference: A branch, tag or commit.
        is_path: Written like a local path (`github.com/a/b`), which is only allowed for a build context.
        keep_git: None if not given.
        submodules: None if not given.
        times: `checkout` or `commit`, the source of the files' times; "" for the default.
    """

    remote: str
    scheme: str
    host: str
    path: str
    reference: str = ""
    folder: str = ""
    checksum: str = ""
    is_path: bool = False
    keep_git: bool | None = None
    submodules: bool | None = None
    times: str = ""
    by_commit: bool = False

    def source(self, keep_git: bool = False, checksum: str = "", times: str = "") -> Source:
        """Return the source operation. Secrets for the server have their usual names."""
        identifier = self.host + join("/", self.path)
        if self.reference or self.folder:
            identifier += f"#{self.reference}" + (f":{self.folder}" if self.folder else "")
        remote = f"https://{self.remote}" if self.is_path else self.remote
        checksum = checksum or self.checksum
        attributes = {
            "git.keepgitdir": "true" if keep_git or self.keep_git else "",
            "git.fullurl": remote,
            "git.authtokensecret": "GIT_AUTH_TOKEN",
            "git.authheadersecret": "GIT_AUTH_HEADER",
            "git.mountsshsock": "default" if self.scheme == "ssh" else "",
            "git.checksum": checksum,
            "git.skipsubmodules": "true" if self.submodules is False else "",
            "git.mtime": self.times or times,
            "git.fetchbycommit": "true" if self.by_commit else "",
        }
        return Source(
            identifier=f"git://{identifier}", attributes={name: value for name, value in attributes.items() if value}
        )


def parse_git(text: str) -> GitReference | None:
    """Return None if the text is not a git reference. Raises DockerfileSyntaxError for one with an invalid query."""
    if text.startswith(("./", "../")):
        return None
    if text.startswith("github.com/"):
        url = _split(f"https://{text}")
        return _from_url(url, is_path=True) if url else None
    protocol = _PROTOCOL.match(text)
    if protocol:
        url = _split(text) if protocol[1].lower() in _SCHEMES else None
        if url is None or (url.scheme in ("http", "https") and not url.path.endswith(".git")):
            return None
        return _from_url(url, is_path=False)
    match = _SSH.fullmatch(text)
    if match is None:
        return None
    remote = GitReference(remote=f"{match[1]}@{match[2]}:{match[3]}", scheme="ssh", host=match[2], path=match[3])
    return _with_query(_with_fragment(remote, match[5] or ""), match[4] or "")


def _split(text: str) -> SplitResult | None:
    try:
        return urlsplit(text)
    except ValueError:
        return None


def _from_url(url: SplitResult, is_path: bool) -> GitReference:
    remote = url._replace(query="", fragment="").geturl()
    reference = GitReference(
        remote=remote.partition("://")[2] if is_path else remote,
        scheme=url.scheme,
        host=url.netloc.rpartition("@")[2],
        path=url.path,
        is_path=is_path,
    )
    return _with_query(_with_fragment(reference, url.fragment), url.query)


def _with_fragment(reference: GitReference, fragment: str) -> GitReference:
    name, _, folder = fragment.partition(":")
    return msgspec.structs.replace(reference, reference=name, folder=join("/", folder).removeprefix("/"))


def _with_query(reference: GitReference, query: str) -> GitReference:
    """`?branch=`, `?tag=`, `?ref=`, `?subdir=`, `?checksum=`, `?keep-git-dir=`, `?submodules=`, `?mtime=`."""
    changes: dict[str, object] = {}
    parameters = {name: _single(name, values) for name, values in parse_qs(query, keep_blank_values=True).items()}
    for name, value in parameters.items():
        match name:
            case "checksum" | "commit":
                changes["checksum"] = value
            case "keep-git-dir":
                changes["keep_git"] = _boolean(name, value)
            case "submodules":
                changes["submodules"] = _boolean(name, value)
            case "fetch-by-commit":
                changes["by_commit"] = _boolean(name, value)
            case "mtime":
                if value not in ("checkout", "commit"):
                    raise DockerfileSyntaxError(
                        f'invalid mtime value: {quoted(value)} (must be "checkout" or "commit")'
                    )
                changes["times"] = value
            case "ref" | "tag" | "branch" | "subdir":
                pass
            case _:
                raise DockerfileSyntaxError(f"unexpected query {quoted(name)}")
    changes["folder"] = _consistent_value("subdir", reference.folder, parameters.get("subdir", ""))
    changes["reference"] = _named_reference(reference.reference, parameters)
    return msgspec.structs.replace(reference, **changes)


def _named_reference(name: str, parameters: Mapping[str, str]) -> str:
    name = _consistent_value("ref", name, parameters.get("ref", ""))
    if "tag" in parameters and "branch" in parameters:
        raise DockerfileSyntaxError("branch conflicts with tag")
    for kind, prefix in (("tag", "refs/tags/"), ("branch", "refs/heads/")):
        if kind in parameters:
            name = _consistent_value("ref", name, prefix + parameters[kind].removeprefix(prefix))
    return name


def _single(name: str, values: list[str]) -> str:
    if len(values) > 1:
        raise DockerfileSyntaxError(f"query {quoted(name)} has multiple values")
    if not values[0] and name not in ("submodules", "keep-git-dir", "fetch-by-commit"):
        raise DockerfileSyntaxError(f"query {quoted(name)} has no value")
    return values[0]


def _consistent_value(name: str, first: str, second: str) -> str:
    if first and second and first != second:
        raise DockerfileSyntaxError(f"{name} conflicts: {quoted(first)} vs {quoted(second)}")
    return first or second


def _boolean(name: str, value: str) -> bool:
    try:
        return boolean(value or "true")
    except ValueError:
        raise DockerfileSyntaxError(f"invalid {name} value: {quoted(value)}") from None
