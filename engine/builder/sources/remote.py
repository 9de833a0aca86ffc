"""Remote sources of builds: files behind URLs, git repositories, and archives that a client uploads.

The keys of steps depend on the contents, so each build asks the server, unless a checksum or a commit pins the source.
A download is kept, and used again if its ETag or `--checksum` is the same. Source: moby/buildkit
source/http/source.go, source/git/source.go, session/upload.
"""

import base64
import unicodedata
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from urllib.parse import unquote, urlsplit

from msgspec.structs import replace

from engine.builder.build import Build
from engine.builder.results import Pin, Result
from engine.builder.session.sessions import Sessions
from engine.builder.session.source_cache import CachedSource, SourceCache
from engine.drivers.interfaces.build_trees import BuildTrees, NewFile, Permissions
from engine.drivers.interfaces.egress import Guard
from engine.drivers.interfaces.registry import Registry, WebConnectError, WebContent, WebRequest, WebStatusError
from engine.drivers.interfaces.repositories import Checkout, Commit, Repositories, Repository
from engine.formats.llb.graph import Vertex, digest_of
from engine.formats.llb.keys import Key
from engine.formats.llb.operations import NONE, Copy, FileAction, Source
from engine.lib.clock import SECOND_NS
from engine.lib.entropy import Entropy
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.lib.gocompat import regexp
from engine.lib.printable import without_credentials
from engine.lib.retries import retried
from engine.version import BUILDKIT_RELEASE

UPLOADS = "buildkit-session"
"""The host in URLs that refer to the client."""
USER_AGENT = f"buildkit/v{BUILDKIT_RELEASE} ishmael"
_GIT = "git://"
_COMMIT = regexp.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
_HEADER = "http.header."
_DEFAULT_MODE = 0o600


class _StatusError(DriverError):
    """A server's refusal, without the page that it has sent."""

    def __init__(self, url: str, refusal: WebStatusError) -> None:
        message = f"failed to download {without_credentials(url)}: invalid response status {refusal.status}"
        super().__init__(
            "download", message, kind=refusal.kind, retriable=refusal.retriable, retry_after_s=refusal.retry_after_s
        )
        self.refusal = refusal


class RemoteSources:
    """Fetches URLs and git repositories."""

    def __init__(
        self,
        trees: BuildTrees,
        sessions: Sessions,
        source_cache: SourceCache,
        registry: Registry,
        repositories: Repositories,
        entropy: Entropy,
    ) -> None:
        self._trees = trees
        self._sessions = sessions
        self._source_cache = source_cache
        self._registry = registry
        self._repositories = repositories
        self._entropy = entropy

    async def is_anonymous(self, build: Build, vertex: Vertex) -> bool:
        """Whether a source would be fetched without a password, a secret or an ssh agent."""
        source = vertex.operation
        assert isinstance(source, Source), "only sources are fetched"
        url = url_of(source)
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https", "git") or "@" in parts.netloc or parts.hostname == UPLOADS:
            return False
        if source.identifier.startswith(_GIT):
            is_private = await self._git_authorization(build, vertex, url, source.attributes)
            return not (is_private or source.attributes.get("git.mountsshsock"))
        return not await self._web_authorization(build, vertex, url, source.attributes.get("http.authheadersecret", ""))

    # -- URLs ----------------------------------------------------------------------------------------------------------

    async def fetch_url(self, build: Build, vertex: Vertex, guard: Guard | None) -> tuple[Result, Pin]:
        """Return a tree with one file. Raises DriverError, also if the content does not match `--checksum`."""
        source = vertex.operation
        assert isinstance(source, Source), "only sources are fetched"
        url = url_of(source)
        attributes = source.attributes
        headers: Mapping[str, str] = {}
        if urlsplit(url).hostname == UPLOADS:
            async with aclosing(self._sessions.uploaded(build, vertex.digest, urlsplit(url).path)) as chunks:
                file = await self._save(build, source, WebContent(size=0, chunks=chunks))
        else:
            headers = await self._headers(build, vertex, url, attributes)
            file = await self._download(build, source, headers, guard)
        expected = attributes.get("http.checksum", "")
        if expected and file.digest != expected:
            message = f"digest mismatch for {url}: {file.digest} (expected: {expected})"
            raise DriverError("download", message, kind=ErrorKind.INVALID)
        pin = Pin(vertex=vertex, digest=file.digest, changed_at=file.changed_at, filename=file.filename)
        return Result(outputs=((file.snapshot,),)), replace(pin, had_credentials="Authorization" in headers)

    async def _download(
        self, build: Build, source: Source, headers: Mapping[str, str], guard: Guard | None
    ) -> CachedSource:
        key = digest_of(repr((source, headers)).encode())
        last = self._source_cache.take(build, key)
        if last is not None and last.digest == source.attributes.get("http.checksum"):
            return last
        if last is not None and last.etag:
            headers = {**headers, "If-None-Match": last.etag}
            # Some servers ignore the condition, and others do not know HEAD.
            with suppress(DriverError):
                async with self._registry.download(source.identifier, headers, WebRequest("HEAD", guard=guard)) as head:
                    if head.is_unchanged or head.etag == last.etag:
                        return last
        try:
            file = await retried(partial(self._get, build, source, headers, guard), may_pass=_may_pass)
        except _StatusError as error:
            if build.settings.is_classic:  # Its message has the server's page.
                raise error.refusal from None
            raise
        if file is None:
            if last is None or not last.etag:
                raise DriverError("download", "invalid not-modified ETag", kind=ErrorKind.INVALID)
            return last
        if file.etag or file.digest == source.attributes.get("http.checksum"):
            build.temporary.remove(file.snapshot)
            self._source_cache.keep(build, key, file)
        return file

    async def _get(
        self, build: Build, source: Source, headers: Mapping[str, str], guard: Guard | None
    ) -> CachedSource | None:
        """Make one attempt to download a file. Return None if the server says that it is unchanged."""
        try:
            async with self._registry.download(source.identifier, headers, WebRequest(guard=guard)) as content:
                return None if content.is_unchanged else await self._save(build, source, content)
        except WebStatusError as refusal:
            raise _StatusError(source.identifier, refusal) from refusal

    async def _save(self, build: Build, source: Source, content: WebContent) -> CachedSource:
        attributes = source.attributes
        snapshot = build.temporary_snapshot(self._entropy.hex_id())
        named_path = attributes.get("http.filename") or unquote(urlsplit(source.identifier).path)
        is_suggested = not attributes.get("http.filename") and content.filename and not content.filename.endswith("/")
        file = NewFile(
            name=_file_name(content.filename if is_suggested else named_path),
            mode=_number(attributes, "http.perm") or _DEFAULT_MODE,
            uid=_number(attributes, "http.uid"),
            gid=_number(attributes, "http.gid"),
            mtime_ns=content.modified_at_ns,
        )
        digest = await self._trees.save(snapshot, file, content.chunks)
        return CachedSource(
            snapshot=snapshot, etag=content.etag, digest=digest, changed_at=content.modified_at_ns, filename=file.name
        )

    async def _headers(self, build: Build, vertex: Vertex, url: str, attributes: Mapping[str, str]) -> dict[str, str]:
        """Return the headers in the source's attributes, and the client's secret for the server."""
        requested = {
            name.removeprefix(_HEADER).title(): value
            for name, value in attributes.items()
            if name.startswith(_HEADER) and name.removeprefix(_HEADER).lower() in ("accept", "user-agent")
        }
        authorization = await self._web_authorization(build, vertex, url, attributes.get("http.authheadersecret", ""))
        return {
            "User-Agent": USER_AGENT,
            "Accept-Encoding": "gzip",
            **requested,
            **({"Authorization": authorization} if authorization else {}),
        }

    async def _web_authorization(self, build: Build, vertex: Vertex, url: str, secret_id: str) -> str:
        """Return the secret that the source names, else one that is named after the host, else ""."""
        host = urlsplit(url).hostname
        by_host = {f"HTTP_AUTH_TOKEN_{host}": "Bearer ", f"HTTP_AUTH_HEADER_{host}": ""}
        for name, prefix in ({secret_id: ""} if secret_id else by_host).items():
            secret = await self._sessions.secret(build, vertex.digest, name)
            if secret is not None:
                return prefix + secret.decode(errors="replace").strip()
        if secret_id:
            raise Rejected(Reason.NOT_FOUND, f"failed to retrieve HTTP auth secret {secret_id}: not found")
        return ""

    # -- git -----------------------------------------------------------------------------------------------------------

    async def check_out(self, build: Build, vertex: Vertex, guard: Guard | None) -> tuple[Result, Pin]:
        """Return a repository's files, or those in one of its folders (`#reference:folder`)."""
        source = vertex.operation
        assert isinstance(source, Source), "only sources are fetched"
        attributes = source.attributes
        reference, folder = _fragment(source)
        # The reference may have moved since the client has seen it.
        pinned_commit = attributes.get("git.checksum", "") if attributes.get("git.fetchbycommit") == "true" else ""
        url = url_of(source)
        checkout = Checkout(
            reference=pinned_commit or reference,
            pinned_reference=reference if pinned_commit not in ("", reference) else "",
            checksum=attributes.get("git.checksum", ""),
            keep_git=attributes.get("git.keepgitdir") == "true",
            submodules=attributes.get("git.skipsubmodules") != "true",
            commit_times=attributes.get("git.mtime") == "commit",
        )
        authorization = await self._git_authorization(build, vertex, url, attributes)
        known_hosts = attributes.get("git.knownsshhosts", "")
        async with self._agent(build, vertex, attributes.get("git.mountsshsock", "")) as agent:
            repository = Repository(
                url=url, authorization=authorization, agent=agent, known_hosts=known_hosts, guard=guard
            )
            snapshot, commit = await retried(partial(self._clone, build, repository, checkout))
        pin = Pin(
            vertex=vertex,
            digest=_commit_digest(commit.id),
            changed_at=commit.time_s * SECOND_NS,
            commit=commit,
            had_credentials=bool(authorization or agent),
        )
        if folder.strip("/"):
            return await self._folder(build, snapshot, folder), pin
        if not checkout.keep_git:
            return Result(outputs=((snapshot,),)), pin
        # The index and the packs in .git are different in each checkout of the same commit.
        identity = repr((url, replace(checkout, checksum=""), commit.id, commit.tag_id, commit.reference))
        return Result(outputs=((snapshot,),), key=Key(digest_of(identity.encode())), is_volatile=True), pin

    async def _clone(self, build: Build, repository: Repository, checkout: Checkout) -> tuple[str, Commit]:
        """Make one attempt to check out, into a new snapshot."""
        snapshot = build.temporary_snapshot(self._entropy.hex_id())
        async with self._trees.populate(snapshot) as directory:
            return snapshot, await self._repositories.check_out(repository, checkout, directory)

    async def _folder(self, build: Build, snapshot: str, folder: str) -> Result:
        inner = build.temporary_snapshot(self._entropy.hex_id())
        copy = Copy(src=folder, dest="/", mode=NONE, timestamp=NONE, dir_contents=True, create_dest=True)
        await self._trees.edit(inner, (), [FileAction(input=NONE, copy=copy)], [(snapshot,)])
        return Result(outputs=((inner,),))

    async def _git_authorization(self, build: Build, vertex: Vertex, url: str, attributes: Mapping[str, str]) -> str:
        """Return the header for a git server from the client's secrets. One for the host wins over a general one."""
        host = urlsplit(url).netloc.rpartition("@")[2]
        header = attributes.get("git.authheadersecret", "")
        token = attributes.get("git.authtokensecret", "")
        if not url.startswith(("http://", "https://")):
            return ""
        for suffix in (f".{host}", ""):
            for name, is_token in ((header, False), (token, True)):
                secret = await self._sessions.secret(build, vertex.digest, f"{name}{suffix}") if name else None
                if secret is not None and is_token:
                    return f"basic {base64.b64encode(b'x-access-token:' + secret).decode()}"
                if secret is not None:
                    return secret.decode(errors="replace")
        return ""

    @asynccontextmanager
    async def _agent(self, build: Build, vertex: Vertex, agent_id: str) -> AsyncIterator[str]:
        """Yield the path of a socket for the client's ssh agent; "" if there is none."""
        session_id = await self._sessions.find_agent(build, vertex.digest, agent_id) if agent_id else ""
        if not session_id:
            yield ""
            return
        with self._trees.secret_directory() as secrets:
            listener = await secrets.listen("agent", Permissions())
            async with self._sessions.forwarding(session_id, agent_id, listener):
                yield secrets.path("agent")


def pinned_digest(source: Source) -> str:
    """Return the checksum or the whole commit id that fixes a source's files, as `algorithm:hex`; else ""."""
    if not source.identifier.startswith(_GIT):
        return source.attributes.get("http.checksum", "")
    commits = filter(_COMMIT.fullmatch, (_fragment(source)[0], source.attributes.get("git.checksum", "")))
    return next(map(_commit_digest, commits), "")


def _fragment(source: Source) -> tuple[str, str]:
    """Return the reference and the folder in `#reference:folder`."""
    reference, _, folder = source.identifier.partition("#")[2].partition(":")
    return reference, folder


def _commit_digest(commit_id: str) -> str:
    return f"{'sha1' if len(commit_id) == 40 else 'sha256'}:{commit_id}"


def _may_pass(error: DriverError) -> bool:
    # As for a registry, a server that cannot be reached at all fails the build at once.
    return error.retriable and not isinstance(error, WebConnectError)


def url_of(source: Source) -> str:
    """Return the URL of a download or a repository. Raises DriverError(INVALID) if it cannot be split."""
    url = source.identifier
    if url.startswith(_GIT):
        url = source.attributes.get("git.fullurl") or f"https://{url.removeprefix(_GIT).partition('#')[0]}"
    try:
        urlsplit(url)
    except ValueError as error:
        message = f"unable to parse URL {without_credentials(url)}: invalid host"
        raise DriverError("download", message, kind=ErrorKind.INVALID) from error
    return url


def _file_name(path: str) -> str:
    """Return the last component of a path, as the name of a file."""
    name = path.rstrip("/").rpartition("/")[2]
    has_controls = any(unicodedata.category(character) in ("Cc", "Cs") for character in name)
    return "download" if has_controls or name in ("", ".", "..") else name


def _number(attributes: Mapping[str, str], name: str) -> int:
    """Return 0 if it is missing. Raises Rejected(INVALID)."""
    text = attributes.get(name, "0")
    try:
        return int(text, 8 if text.startswith("0") and text.isdecimal() else 0)
    except ValueError as error:
        raise Rejected(Reason.INVALID, f"invalid {name}: {text!r}") from error
