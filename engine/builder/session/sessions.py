"""Sessions: the files, credentials, secrets and ssh agents that a BuildKit client provides while it builds.

In a session the roles are reversed: the client is the gRPC server, and the engine calls it. Owns the connected clients
and the calls. Source: moby/buildkit session/.
"""

import hashlib
import json
import os
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from functools import partial

import msgspec
import trio
from google.protobuf.message import Message

from engine.aggregates.builder.build import ChangedFiles
from engine.aggregates.values import bounded_json
from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.reference import DEFAULT_DOMAIN, Reference
from engine.builder.build import Build, ContextChanges
from engine.builder.progress import VertexTransfer
from engine.builder.results import Result
from engine.builder.session.source_cache import CachedSource, SourceCache
from engine.drivers.interfaces.build_trees import BuildTrees, Tree
from engine.drivers.interfaces.registry import Credentials, credentials_for
from engine.formats.llb.graph import Vertex
from engine.formats.llb.operations import Source
from engine.lib.clock import Clock
from engine.lib.concurrency.background import background_nursery
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.concurrency.waiting import Notifier
from engine.lib.entropy import Entropy
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.lib.gocompat.unicode import without_lone_surrogates
from engine.lib.rpc import grpc
from engine.lib.rpc.http2 import ByteStream, Connection, Headers, Stream, StreamClosedError
from engine.lib.rpc.messages import decode, encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.lib.sockets.descriptors import UntrustedClientSockets

CONNECT_TIMEOUT_S = 5.0
"""How long a build waits for its session, because both start at the same time."""
HEALTH_INTERVAL_S, SILENCE_S = 5.0, 30.0
"""As in BuildKit, which gives up after two checks of 15 seconds."""
AGENT_CONNECTIONS_MAX = 64
AGENT_GRACE_S = 0.5
"""How long an ssh agent is still served after the process has ended."""
SECRET_BYTES_MAX = 500 << 10
_HUB_HOST = "registry-1.docker.io"
_FILES, _SEND = "/moby.filesync.v1.FileSync/DiffCopy", "/moby.filesync.v1.FileSend/DiffCopy"
_HEALTH = "/grpc.health.v1.Health/Check"
_UPLOAD = "/moby.upload.v1.Upload/Pull"
_CREDENTIALS = "/moby.filesync.v1.Auth/Credentials"
_SECRET = "/moby.buildkit.secrets.v1.Secrets/GetSecret"  # noqa: S105 - the name of a method
_CHECK_AGENT, _FORWARD_AGENT = "/moby.sshforward.v1.SSH/CheckAgent", "/moby.sshforward.v1.SSH/ForwardAgent"
_CHUNK_BYTES = 1 << 20
_ALL_PLATFORMS = ("buildkit-exporter-multi-platform", "1")
"""One transfer has the files of all platforms, so the client may delete other files (`mode=delete`)."""


class Session(msgspec.Struct, frozen=True, kw_only=True):
    """A connected client.

    Attributes:
        shared_key: The client's key for the context, which is the same for each build of one folder.
        methods: The gRPC methods that the client serves, in lower case.
    """

    id: str
    shared_key: str
    methods: frozenset[str]
    caller: grpc.Caller

    def offers(self, method: str) -> bool:
        return method.lower() in self.methods

    @contextmanager
    def calling(self, method: str, metadata: Headers = (), tolerated: int = grpc.OK) -> Iterator[Stream]:
        """Yield the stream of a call to the client.

        Raises:
            DriverError: The client has disconnected, or ends the call with another error code than the tolerated one.
        """
        try:
            stream = self.caller.open(method, metadata)
            try:
                yield stream
            except StreamClosedError:
                if stream.ended:
                    grpc.raise_status(stream)  # the client has said why
                raise
            finally:
                stream.reset()
        except StreamClosedError as error:
            raise DriverError("session", f"the client has disconnected: {error}", kind=ErrorKind.UNAVAILABLE) from error
        except grpc.Status as status:
            if status.code != tolerated:
                kind = ErrorKind.NOT_FOUND if status.code == grpc.NOT_FOUND else ErrorKind.SYSTEM
                raise DriverError("session", status.message, kind=kind) from status


def bare_id(session_id: str) -> str:
    """Return an id without the `prefix:` that clients may add."""
    return session_id.partition(":")[2] or session_id


def is_named(build: Build, session_id: str) -> bool:
    """Return whether the build's client has named the session. "" means the build's own."""
    bare = bare_id(session_id)
    return bare in ("", bare_id(build.session)) or bare in build.named_sessions


def check_named(build: Build, session_id: str) -> None:
    """Raise Rejected(FORBIDDEN) unless the build's client has named the session."""
    if not is_named(build, session_id):
        raise Rejected(Reason.FORBIDDEN, "only the client may name another session")


class Sessions:
    """The connected sessions, and the calls that builds make to them."""

    def __init__(self, trees: BuildTrees, source_cache: SourceCache, clock: Clock, entropy: Entropy) -> None:
        self._trees = trees
        self._clock = clock
        self._entropy = entropy
        self._connected: dict[str, Session] = {}
        self._arrived = Notifier()
        self._receiving = KeyedLocks()
        self._source_cache = source_cache

    async def serve(
        self, session_id: str, shared_key: str, methods: Sequence[str], transport: ByteStream, early: bytes = b""
    ) -> None:
        """Serve until the client disconnects or stops answering. Raises Rejected(CONFLICT) for an id that is in use."""
        if session_id in self._connected:
            raise Rejected(Reason.CONFLICT, f"session {session_id} already exists")
        connection = Connection(transport, early=early)
        session = Session(
            id=session_id,
            shared_key=shared_key,
            methods=frozenset(method.lower() for method in methods),
            caller=grpc.Caller(connection),
        )
        self._connected[session_id] = session
        self._arrived.notify()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_cancel_when_silent, session.caller, nursery.cancel_scope, name="session health")
                await connection.run()
                nursery.cancel_scope.cancel()
        finally:
            del self._connected[session_id]

    async def get(self, session_id: str) -> Session:
        """Return a session, and wait for it if it has not connected yet.

        Raises:
            DriverError: UNAVAILABLE if it does not connect in time, INVALID if the client has named none.
        """
        if not session_id:
            raise DriverError("session", "the build has no session to read files from", kind=ErrorKind.INVALID)
        session_id = bare_id(session_id)
        with trio.move_on_after(CONNECT_TIMEOUT_S):
            while session_id not in self._connected:
                await self._arrived.next.wait()
        if session_id not in self._connected:
            raise DriverError("session", f"no active session for {session_id}", kind=ErrorKind.UNAVAILABLE)
        return self._connected[session_id]

    async def named(self, build: Build, session_id: str) -> Session:
        """Return the session that a source names; the build's own for "".

        Raises:
            Rejected: The client has not named it.
            DriverError: See `get`.
        """
        check_named(build, session_id)
        return await self.get(session_id or build.session)

    async def _call(self, build: Build, session_id: str, method: str, request: bytes) -> bytes | None:
        """Call a method in the session of a build, or of another one of its command.

        Returns:
            None if the client does not provide the method, or if the other build has left.
        Raises:
            DriverError: The build's own client has disconnected.
        """
        is_foreign = session_id != build.session
        if not session_id or (is_foreign and bare_id(session_id) not in self._connected):
            return None
        session = await self.get(session_id)
        if not session.offers(method):
            return None
        try:
            return await session.caller.call(method, request)
        except StreamClosedError as error:
            if is_foreign:
                return None
            raise DriverError("session", f"the client has disconnected: {error}", kind=ErrorKind.UNAVAILABLE) from error

    async def credentials(self, build: Build, reference: Reference) -> Credentials | None:
        """Return the client's credentials for a registry, from its request or else from its session."""
        if credentials := credentials_for(reference, build.settings.credentials):
            return credentials
        host = _HUB_HOST if reference.domain == DEFAULT_DOMAIN else reference.domain
        try:
            answer = await self._call(build, build.session, _CREDENTIALS, encode(pb.CredentialsRequest(host=host)))
        except grpc.Status:
            return None  # the client has none, or its credential helper failed
        response = decode_response(answer or b"", pb.CredentialsResponse)
        if not response.secret:
            return None
        if not response.username:
            return Credentials(identity_token=response.secret)
        return Credentials(username=response.username, password=response.secret)

    async def secret(self, build: Build, vertex: Digest, secret_id: str) -> bytes | None:
        """Return a secret for a vertex; None if none of its sessions knows it."""
        for session_id in build.sessions_for(vertex):
            if (data := await self._secret_in(build, session_id, secret_id)) is not None:
                return data
        return None

    async def _secret_in(self, build: Build, session_id: str, secret_id: str) -> bytes | None:
        """Return None for a secret that the client does not know."""
        try:
            answer = await self._call(build, session_id, _SECRET, encode(pb.SecretRequest(id=secret_id)))
        except grpc.Status as status:
            if status.code == grpc.NOT_FOUND:
                return None
            raise DriverError("secret", f"secret {secret_id}: {status.message}") from status
        if answer is None:
            return None
        data = decode_response(answer, pb.Data).data
        if len(data) > SECRET_BYTES_MAX:
            raise DriverError("secret", f"invalid secret size {len(data)}", kind=ErrorKind.INVALID)
        return data

    async def uploaded(self, build: Build, vertex: Digest, path: str) -> AsyncGenerator[bytes]:
        """Yield the client's upload for a path: an archive that it reads from its stdin."""
        session = await self.get(build.sessions_for(vertex)[0])
        if not session.offers(_UPLOAD):
            raise DriverError("session", "the client does not support uploads", kind=ErrorKind.INVALID)
        with session.calling(_UPLOAD, (("urlpath", path), ("urlhost", "buildkit-session"))) as stream:
            async for message in grpc.Messages(stream):
                yield decode_response(message, pb.Data).data
            await grpc.finish(stream)

    # -- ssh agents ----------------------------------------------------------------------------------------------------

    async def find_agent(self, build: Build, vertex: Digest, agent_id: str) -> str:
        """Return the id of the first session of a vertex that has an ssh agent; "" if none has it."""
        for session_id in build.sessions_for(vertex):
            with suppress(grpc.Status):
                if await self._call(build, session_id, _CHECK_AGENT, encode(pb.AgentRequest(id=agent_id))) is not None:
                    return session_id
        return ""

    @asynccontextmanager
    async def forwarding(
        self, session_id: str, agent_id: str, listening: trio.socket.SocketType
    ) -> AsyncIterator[None]:
        """Forward the connections of a socket to the client's ssh agent during the block, and then close it."""
        sockets = UntrustedClientSockets()
        with ExitStack() as stack:
            stack.callback(sockets.close_in_thread, listening)
            session = await self.get(session_id)
            async with background_nursery() as nursery:
                accepting = trio.CancelScope()

                async def accept() -> None:
                    with accepting:
                        while True:
                            await sockets.wait_for_capacity()
                            client, _ = await listening.accept()
                            if len(nursery.child_tasks) > AGENT_CONNECTIONS_MAX:
                                sockets.close(client)
                                continue
                            nursery.start_soon(_forward, session, agent_id, client, sockets, name="ssh agent")

                nursery.start_soon(accept, name="ssh agents")
                yield
                # The process has ended, but its last data may still be in transit.
                accepting.deadline = trio.current_time() + AGENT_GRACE_S / 10
                nursery.cancel_scope.deadline = trio.current_time() + AGENT_GRACE_S

    # -- received files ------------------------------------------------------------------------------------------------

    async def receive(self, build: Build, name: str, vertex: Vertex) -> Result:
        """Receive a folder of the client.

        Only files that changed since the last transfer of the same folder are requested, unless the source
        (`local.differ=none`) or `--no-cache` asks for all: a change need not alter size or time.
        """
        source = vertex.operation
        assert isinstance(source, Source), "only sources are received"
        session = await self.named(build, source.attributes.get("local.session", ""))
        fields = {
            "include-patterns": list_attribute(source, "local.includepattern"),
            "exclude-patterns": list_attribute(source, "local.excludepatterns"),
            "followpaths": list_attribute(source, "local.followpaths"),
        }
        hint = source.attributes.get("local.sharedkeyhint", name)
        key = "\0".join((session.shared_key, hint, name, json.dumps(fields, separators=(",", ":"))))
        metadata = [("dir-name", name)]
        for field, values in fields.items():
            metadata += grpc.strings(values, field)
        is_incremental = source.attributes.get("local.differ") != "none"
        # Without a shared key, the last transfer may be of another folder. It is replaced, but not trusted.
        is_trusted = session.shared_key and build.options.get("no-cache") != ""
        # The targets of a bake file ask one session for the same files. They take turns, so only the first gets them.
        turn = self._receiving.hold((session.id, key)) if is_incremental and is_trusted else nullcontext()
        async with turn, self._transfer(session, _FILES, metadata) as peer:
            snapshot = self._entropy.hex_id()
            started_at = self._clock.now_ns()
            last = self._source_cache.take(build, key) if is_incremental else None
            previous = last.snapshot if last and is_trusted else None
            build.snapshots.add(snapshot)
            show = partial(self._show_transfer, build, vertex.digest, name, started_at)
            # Frontends ask in this way for the files that they read themselves: a Dockerfile, a .dockerignore.
            preload = () if is_incremental else fields["followpaths"]
            is_current = last is not None and last.session == session.id and last.sent_at >= build.command.started_at
            received = await self._trees.synchronize(
                snapshot, previous, peer, show, preload, previous_is_current=is_current
            )
            changed = last.changed if last and last.session == session.id else None
            if previous and received.changed:
                files = ChangedFiles(folder=_short_hash(key), count=received.changed, names=received.names)
                changed = ContextChanges(files, since=(previous,))
            if changed is not None:
                build.changed.append(changed.files)
                build.misses.changed_files[vertex.digest] = changed
            if not received.is_new:
                assert previous is not None, "only what was there can be unchanged"
                snapshot = previous
            if is_incremental:
                sent = CachedSource(snapshot=snapshot, session=session.id, sent_at=started_at, changed=changed)
                self._source_cache.keep(build, key, sent)
            else:
                build.temporary_snapshot(snapshot)
            show(received.size, 0, self._clock.now_ns())
        return Result(outputs=((snapshot,),))

    def _show_transfer(
        self, build: Build, vertex: Digest, name: str, started_at: int, done: int, _total: int, completed_at: int = 0
    ) -> None:
        transfer = VertexTransfer(
            id=f"transferring {name}:",
            vertex=vertex,
            current=done,
            started_at=started_at,
            at=self._clock.now_ns(),
            completed_at=completed_at,
            action="transferring",
        )
        build.progress.show(transfer)

    # -- sent files ----------------------------------------------------------------------------------------------------

    async def send_tree(self, build: Build, tree: Tree, exporter: int) -> None:
        """Send a tree to a folder of the client (`-o type=local`)."""
        session = await self.get(build.session)
        async with self._transfer(session, _SEND, (*_exporter(exporter), _ALL_PLATFORMS)) as peer:
            await self._trees.send(tree, peer)

    async def send_stream(self, build: Build, chunks: AsyncIterator[bytes], exporter: int) -> None:
        """Send data to a file of the client (`-o type=tar`)."""
        session = await self.get(build.session)
        with session.calling(_SEND, _exporter(exporter)) as stream:
            async for chunk in chunks:
                for position in range(0, len(chunk), _CHUNK_BYTES):
                    piece = chunk[position : position + _CHUNK_BYTES]
                    await stream.send(grpc.framed(encode(pb.Data(data=piece))))
            await stream.send(b"", end=True)
            await grpc.finish(stream)

    @asynccontextmanager
    async def _transfer(
        self, session: Session, method: str, metadata: Sequence[tuple[str, str]]
    ) -> AsyncIterator[_Exchange]:
        """Exchange packets with the client. If it fails, the client's own error is raised."""
        if not session.offers(method):
            raise DriverError("session", "no local sources enabled", kind=ErrorKind.INVALID)
        with session.calling(method, metadata) as stream:
            try:
                yield _Exchange(stream)
            except DriverError:
                if stream.ended:
                    grpc.raise_status(stream)
                raise
            with suppress(StreamClosedError):
                await stream.send(b"", end=True)
                await grpc.finish(stream)


def decode_response[M: Message](message: bytes, kind: type[M]) -> M:
    """Read a client's message. Raises DriverError(INVALID)."""
    try:
        return decode(message, kind)
    except ValueError as error:
        raise DriverError("session", f"the client's answer is malformed: {error}", kind=ErrorKind.INVALID) from error


async def _cancel_when_silent(caller: grpc.Caller, scope: trio.CancelScope) -> None:
    """Cancel the scope when a client has sent nothing after a health check, for example because it is stopped.

    A PING would be simpler, but Go's gRPC servers close a connection that gets many.
    """
    while True:
        await trio.sleep(HEALTH_INTERVAL_S)
        received_bytes = caller.connection.received_bytes
        with trio.move_on_after(SILENCE_S), suppress(grpc.Status, StreamClosedError):
            await caller.call(_HEALTH, b"")
        if caller.connection.received_bytes == received_bytes:
            scope.cancel()


def _short_hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


async def _forward(
    session: Session, agent_id: str, sock: trio.socket.SocketType, sockets: UntrustedClientSockets
) -> None:
    """Forward one connection to the agent. An error ends only that connection."""
    broken = (StreamClosedError, grpc.Status, DriverError, OSError, trio.BrokenResourceError, trio.ClosedResourceError)
    client = trio.SocketStream(sock)

    async def copy_replies() -> None:
        with suppress(*broken):
            async for message in grpc.Messages(stream):
                await client.send_all(decode_response(message, pb.Data).data)
        nursery.cancel_scope.cancel()

    with ExitStack() as stack:
        stack.callback(sockets.close, sock)
        with (
            suppress(DriverError),
            session.calling(_FORWARD_AGENT, grpc.strings((agent_id,), "buildkit.ssh.id")) as stream,
        ):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(copy_replies)
                with suppress(*broken):
                    while data := await sockets.receive(sock, 1 << 15):
                        await stream.send(grpc.framed(encode(pb.Data(data=bytes(data)))))
                with suppress(StreamClosedError):
                    await stream.send(b"", end=True)


class _Exchange:
    """Implements Peer of interfaces/build_trees.py. A client that has disconnected sends nothing more."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    async def receive(self) -> bytes:
        try:
            return await self._stream.receive()
        except StreamClosedError:
            return b""

    async def send(self, data: bytes) -> None:
        with suppress(StreamClosedError):
            await self._stream.send(data)


def _exporter(number: int) -> Sequence[tuple[str, str]]:
    return (("buildkit-attachable-exporter-id", str(number)),)


def list_attribute(source: Source, name: str) -> tuple[str, ...]:
    """Return an attribute that is a JSON list. Unlike msgspec, `json` keeps the escaped bytes of a file name."""
    text = source.attributes.get(name, "")
    try:
        if text in ("", "null"):
            return ()
        bounded_json.decode_as(without_lone_surrogates(text).encode(), tuple[str, ...])
        return tuple(os.fsdecode(os.fsencode(value)) for value in json.loads(text))  # It refuses other surrogates.
    except (msgspec.MsgspecError, UnicodeEncodeError) as error:
        raise Rejected(Reason.INVALID, f"invalid {name}: {error}") from error
