"""BuildKit's messages between a client and its builder, with BuildKit's numbers.

operations.py and graph.py have those of a graph; here a `Definition` is a field of bytes. The worker that writes the
files reads the numerous messages of a build context (`Packet`; tasks/synchronizing.py). Source: moby/buildkit
api/services/control, frontend/gateway/pb, session/*.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from engine.build.graph import Range as Range
from engine.build.graph import SourceFile as SourceFile
from engine.build.operations import Platform as Platform
from engine.build.operations import Source as Source
from engine.build.operations import Stat as Stat
from engine.build.wire import Message

NS = 1_000_000_000


class Empty(Message, frozen=True):
    pass


class Data(Message, frozen=True):
    """A part of a byte stream in messages."""

    FIELDS: ClassVar[str] = "data=1:b"
    data: bytes = b""


class Time(Message, frozen=True):
    FIELDS: ClassVar[str] = "seconds=1:i nanos=2:i"
    seconds: int = 0
    nanos: int = 0


def time_of(time_ns: int) -> Time | None:
    """Return None for 0, which means not yet."""
    return Time(seconds=time_ns // NS, nanos=time_ns % NS) if time_ns else None


class Detail(Message, frozen=True):
    """google.protobuf.Any."""

    FIELDS: ClassVar[str] = "type_url=1:s value=2:b"
    type_url: str = ""
    value: bytes = b""


class Failure(Message, frozen=True):
    """google.rpc.Status."""

    FIELDS: ClassVar[str] = "code=1:i message=2:s details=3:*Detail"
    code: int = 0
    message: str = ""
    details: tuple[Detail, ...] = ()


class SourceExcerpt(Message, frozen=True):
    """errdefs.Source: the position of an error in a Dockerfile."""

    FIELDS: ClassVar[str] = "info=1:SourceFile ranges=2:*Range"
    info: SourceFile | None = None
    ranges: tuple[Range, ...] = ()


# -- workers -----------------------------------------------------------------------------------------------------------


class Version(Message, frozen=True):
    FIELDS: ClassVar[str] = "package=1:s version=2:s revision=3:s dockerfile=4:s"
    package: str = ""
    version: str = ""
    revision: str = ""
    dockerfile: str = ""


class Worker(Message, frozen=True):
    FIELDS: ClassVar[str] = "id=1:s labels=2:{s,s} platforms=3:*Platform version=5:Version"
    id: str = ""
    labels: Mapping[str, str] = {}
    platforms: tuple[Platform, ...] = ()
    version: Version | None = None


class Workers(Message, frozen=True):
    FIELDS: ClassVar[str] = "record=1:*Worker"
    record: tuple[Worker, ...] = ()


class Info(Message, frozen=True):
    FIELDS: ClassVar[str] = "version=1:Version"
    version: Version | None = None


class Capability(Message, frozen=True):
    FIELDS: ClassVar[str] = "id=1:s enabled=2:t"
    id: str = ""
    enabled: bool = True


class Pong(Message, frozen=True):
    FIELDS: ClassVar[str] = "frontend=1:*Capability graph=2:*Capability workers=3:*Worker"
    frontend: tuple[Capability, ...] = ()
    graph: tuple[Capability, ...] = ()
    workers: tuple[Worker, ...] = ()


# -- Control/Solve, Control/Status ----------------------------------------------------------------------------------


class Exporter(Message, frozen=True):
    FIELDS: ClassVar[str] = "type=1:s attributes=2:{s,s}"
    type: str = ""
    attributes: Mapping[str, str] = {}


class CacheOptions(Message, frozen=True):
    """Each entry has the fields of an exporter."""

    FIELDS: ClassVar[str] = "exports=4:*Exporter imports=5:*Exporter"
    exports: tuple[Exporter, ...] = ()
    imports: tuple[Exporter, ...] = ()


class Constraint(Message, frozen=True):
    """On an attribute of a source."""

    FIELDS: ClassVar[str] = "key=1:s value=2:s condition=3:i"
    key: str = ""
    value: str = ""
    condition: int = 0


class Selector(Message, frozen=True):
    FIELDS: ClassVar[str] = "identifier=1:s kind=2:i constraints=3:*Constraint"
    identifier: str = ""
    kind: int = 0
    constraints: tuple[Constraint, ...] = ()


class PolicyRule(Message, frozen=True):
    """See source_policy.py."""

    FIELDS: ClassVar[str] = "action=1:i selector=2:Selector update=3:Source"
    action: int = 0
    selector: Selector = Selector()
    update: Source = Source()


class Policy(Message, frozen=True):
    FIELDS: ClassVar[str] = "rules=2:*PolicyRule"
    rules: tuple[PolicyRule, ...] = ()


class SolveRequest(Message, frozen=True):
    """definition: empty for an empty tree. exporter, exporter_attributes: from clients that support only one."""

    FIELDS: ClassVar[str] = (
        "ref=1:s definition=2:?b exporter=3:s exporter_attributes=4:{s,s} session=5:s frontend=6:s "
        "frontend_attributes=7:{s,s} cache=8:CacheOptions entitlements=9:*s frontend_inputs=10:{s,b} internal=11:t "
        "policy=12:Policy exporters=13:*Exporter policy_session=15:s proxy_network=17:t"
    )
    ref: str = ""
    definition: bytes | None = None
    exporter: str = ""
    exporter_attributes: Mapping[str, str] = {}
    session: str = ""
    frontend: str = ""
    frontend_attributes: Mapping[str, str] = {}
    cache: CacheOptions | None = None
    entitlements: tuple[str, ...] = ()
    frontend_inputs: Mapping[str, bytes] = {}
    internal: bool = False
    policy: Policy | None = None
    exporters: tuple[Exporter, ...] = ()
    policy_session: str = ""
    proxy_network: bool = False


class SolveResponse(Message, frozen=True):
    FIELDS: ClassVar[str] = "exporter_response=1:{s,s}"
    exporter_response: Mapping[str, str] = {}


class StatusRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "ref=1:s"
    ref: str = ""


class HistoryRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "active_only=1:t ref=2:s early_exit=3:t limit=5:i"
    active_only: bool = False
    ref: str = ""
    early_exit: bool = False
    limit: int = 0


class HistoryUpdate(Message, frozen=True):
    FIELDS: ClassVar[str] = "ref=1:s pinned=2:t delete=3:t finalize=4:t"
    ref: str = ""
    pinned: bool = False
    delete: bool = False
    finalize: bool = False


class Descriptor(Message, frozen=True):
    FIELDS: ClassVar[str] = "media_type=1:s digest=2:s size=3:i annotations=5:{s,s}"
    media_type: str = ""
    digest: str = ""
    size: int = 0
    annotations: Mapping[str, str] = {}


class HistoryResult(Message, frozen=True):
    FIELDS: ClassVar[str] = "attestations=2:*Descriptor"
    attestations: tuple[Descriptor, ...] = ()


class HistoryRecord(Message, frozen=True):
    """results: by platform, instead of result."""

    FIELDS: ClassVar[str] = (
        "ref=1:s frontend=2:s attributes=3:{s,s} error=5:Failure created=6:Time completed=7:Time cached_steps=15:i "
        "total_steps=16:i completed_steps=17:i response=9:{s,s} result=10:HistoryResult results=11:{s,HistoryResult}"
    )
    ref: str = ""
    frontend: str = ""
    attributes: Mapping[str, str] = {}
    error: Failure | None = None
    created: Time | None = None
    completed: Time | None = None
    cached_steps: int = 0
    total_steps: int = 0
    completed_steps: int = 0
    response: Mapping[str, str] = {}
    result: HistoryResult | None = None
    results: Mapping[str, HistoryResult] = {}


class HistoryEvent(Message, frozen=True):
    """type: 0 started, 1 complete."""

    FIELDS: ClassVar[str] = "type=1:i record=2:HistoryRecord"
    type: int = 0
    record: HistoryRecord | None = None


class Vertex(Message, frozen=True):
    FIELDS: ClassVar[str] = "digest=1:s inputs=2:*s name=3:s cached=4:t started=5:Time completed=6:Time error=7:s"
    digest: str = ""
    inputs: tuple[str, ...] = ()
    name: str = ""
    cached: bool = False
    started: Time | None = None
    completed: Time | None = None
    error: str = ""


class VertexStatus(Message, frozen=True):
    FIELDS: ClassVar[str] = (
        "id=1:s vertex=2:s name=3:s current=4:i total=5:i timestamp=6:Time started=7:Time completed=8:Time"
    )
    id: str = ""
    vertex: str = ""
    name: str = ""
    current: int = 0
    total: int = 0
    timestamp: Time | None = None
    started: Time | None = None
    completed: Time | None = None


class VertexLog(Message, frozen=True):
    FIELDS: ClassVar[str] = "vertex=1:s timestamp=2:Time stream=3:i message=4:b"
    vertex: str = ""
    timestamp: Time | None = None
    stream: int = 0
    message: bytes = b""


class VertexWarning(Message, frozen=True):
    FIELDS: ClassVar[str] = "vertex=1:s level=2:i short=3:b detail=4:*b url=5:s info=6:SourceFile ranges=7:*Range"
    vertex: str = ""
    level: int = 0
    short: bytes = b""
    detail: tuple[bytes, ...] = ()
    url: str = ""
    info: SourceFile | None = None
    ranges: tuple[Range, ...] = ()


class StatusResponse(Message, frozen=True):
    FIELDS: ClassVar[str] = "vertexes=1:*Vertex statuses=2:*VertexStatus logs=3:*VertexLog warnings=4:*VertexWarning"
    vertexes: tuple[Vertex, ...] = ()
    statuses: tuple[VertexStatus, ...] = ()
    logs: tuple[VertexLog, ...] = ()
    warnings: tuple[VertexWarning, ...] = ()


# -- the cache ---------------------------------------------------------------------------------------------------------


class UsageRecord(Message, frozen=True):
    FIELDS: ClassVar[str] = (
        "id=1:s mutable=2:t in_use=3:t size=4:i created_at=6:Time last_used_at=7:Time usage_count=8:i description=9:s "
        "record_type=10:s shared=11:t parents=12:*s"
    )
    id: str = ""
    mutable: bool = False
    in_use: bool = False
    size: int = 0
    created_at: Time | None = None
    last_used_at: Time | None = None
    usage_count: int = 0
    description: str = ""
    record_type: str = ""
    shared: bool = False
    parents: tuple[str, ...] = ()


class UsageRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "filter=1:*s"
    filter: tuple[str, ...] = ()


class UsageResponse(Message, frozen=True):
    FIELDS: ClassVar[str] = "record=1:*UsageRecord"
    record: tuple[UsageRecord, ...] = ()


class PruneRequest(Message, frozen=True):
    """keep_duration: ns; the others bytes."""

    FIELDS: ClassVar[str] = (
        "filter=1:*s all=2:t keep_duration=3:i reserved_space=4:i max_used_space=5:i min_free_space=6:i"
    )
    filter: tuple[str, ...] = ()
    all: bool = False
    keep_duration: int = 0
    reserved_space: int = 0
    max_used_space: int = 0
    min_free_space: int = 0


# -- LLBBridge: questions of a client during a build -------------------------------------------------------------------


class Ref(Message, frozen=True):
    FIELDS: ClassVar[str] = "id=1:s definition=2:b"
    id: str = ""
    definition: bytes = b""


class RefMap(Message, frozen=True):
    FIELDS: ClassVar[str] = "refs=1:{s,Ref}"
    refs: Mapping[str, Ref] = {}


class Attestation(Message, frozen=True):
    """kind: 0 if the path is a file with a predicate, 1 for a folder of statements."""

    FIELDS: ClassVar[str] = "kind=1:i metadata=2:{s,b} ref=3:Ref path=4:s predicate_type=5:s"
    kind: int = 0
    metadata: Mapping[str, bytes] = {}
    ref: Ref | None = None
    path: str = ""
    predicate_type: str = ""


class Attestations(Message, frozen=True):
    FIELDS: ClassVar[str] = "attestations=1:*Attestation"
    attestations: tuple[Attestation, ...] = ()


class Result(Message, frozen=True):
    """plain_ref: for clients that support no other. One of the refs is set, or none for a result without files."""

    FIELDS: ClassVar[str] = "plain_ref=1:s ref=3:Ref refs=4:RefMap metadata=10:{s,b} attestations=12:{s,Attestations}"
    plain_ref: str = ""
    ref: Ref | None = None
    refs: RefMap | None = None
    metadata: Mapping[str, bytes] = {}
    attestations: Mapping[str, Attestations] = {}


class BridgeSolveRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = (
        "definition=1:b frontend=2:s options=3:{s,s} cache_imports=12:*Exporter frontend_inputs=13:{s,b} "
        "evaluate=14:t policies=15:*b"
    )
    definition: bytes = b""
    frontend: str = ""
    options: Mapping[str, str] = {}
    cache_imports: tuple[Exporter, ...] = ()
    frontend_inputs: Mapping[str, bytes] = {}
    evaluate: bool = False
    policies: tuple[bytes, ...] = ()


class BridgeSolveResponse(Message, frozen=True):
    FIELDS: ClassVar[str] = "result=3:Result"
    result: Result | None = None


class ReturnRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "result=1:Result error=2:Failure"
    result: Result | None = None
    error: Failure | None = None


class Inputs(Message, frozen=True):
    FIELDS: ClassVar[str] = "definitions=1:{s,b}"
    definitions: Mapping[str, bytes] = {}


class ResolveConfigRequest(Message, frozen=True):
    """name: for the progress. session, store: of an OCI layout."""

    FIELDS: ClassVar[str] = "ref=1:s platform=2:Platform mode=3:s name=4:s session=6:s store=7:s"
    ref: str = ""
    platform: Platform | None = None
    mode: str = ""
    name: str = ""
    session: str = ""
    store: str = ""


class ResolveConfigResponse(Message, frozen=True):
    FIELDS: ClassVar[str] = "digest=1:s config=2:b ref=3:s"
    digest: str = ""
    config: bytes = b""
    ref: str = ""


class SourceMetaRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "source=1:Source platform=2:Platform name=3:s mode=4:s"
    source: Source | None = None
    platform: Platform | None = None
    name: str = ""
    mode: str = ""


class ImageMeta(Message, frozen=True):
    FIELDS: ClassVar[str] = "digest=1:s config=2:b"
    digest: str = ""
    config: bytes = b""


class GitMeta(Message, frozen=True):
    """commit: git's object."""

    FIELDS: ClassVar[str] = "checksum=1:s commit=4:b"
    checksum: str = ""
    commit: bytes = b""


class HttpMeta(Message, frozen=True):
    FIELDS: ClassVar[str] = "checksum=1:s modified=3:Time"
    checksum: str = ""
    modified: Time | None = None


class SourceMetaResponse(Message, frozen=True):
    FIELDS: ClassVar[str] = "source=1:Source image=2:ImageMeta git=3:GitMeta http=4:HttpMeta"
    source: Source | None = None
    image: ImageMeta | None = None
    git: GitMeta | None = None
    http: HttpMeta | None = None


class FileRange(Message, frozen=True):
    FIELDS: ClassVar[str] = "offset=1:i length=2:i"
    offset: int = 0
    length: int = 0


class ReadFileRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "ref=1:s path=2:s range=3:FileRange"
    ref: str = ""
    path: str = ""
    range: FileRange | None = None


class ReadDirectoryRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "ref=1:s path=2:s pattern=3:s"
    ref: str = ""
    path: str = ""
    pattern: str = ""


class ReadDirectoryResponse(Message, frozen=True):
    FIELDS: ClassVar[str] = "entries=1:*Stat"
    entries: tuple[Stat, ...] = ()


class StatRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "ref=1:s path=2:s"
    ref: str = ""
    path: str = ""


class StatResponse(Message, frozen=True):
    FIELDS: ClassVar[str] = "stat=1:Stat"
    stat: Stat | None = None


class EvaluateRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "ref=1:s"
    ref: str = ""


class WarnRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "digest=1:s level=2:i short=3:b detail=4:*b url=5:s info=6:SourceFile ranges=7:*Range"
    digest: str = ""
    level: int = 0
    short: bytes = b""
    detail: tuple[bytes, ...] = ()
    url: str = ""
    info: SourceFile | None = None
    ranges: tuple[Range, ...] = ()


# -- services of a client's session ------------------------------------------------------------------------------------


class CredentialsRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "host=1:s"
    host: str = ""


class CredentialsResponse(Message, frozen=True):
    FIELDS: ClassVar[str] = "username=1:s secret=2:s"
    username: str = ""
    secret: str = ""

    def __repr__(self) -> str:
        return "CredentialsResponse(***)"


class SecretRequest(Message, frozen=True):
    FIELDS: ClassVar[str] = "id=1:s"
    id: str = ""


class AgentRequest(Message, frozen=True):
    """Asks whether the client has an ssh agent with this id."""

    FIELDS: ClassVar[str] = "id=1:s"
    id: str = ""


# -- containerd's content service: OCI layouts of the client, and attestations in the history --------------------------


class ContentRequest(Message, frozen=True):
    """Of `Info` and `Read`. size: 0 for the rest."""

    FIELDS: ClassVar[str] = "digest=1:s offset=2:i size=3:i"
    digest: str = ""
    offset: int = 0
    size: int = 0


class ContentSize(Message, frozen=True):
    FIELDS: ClassVar[str] = "digest=1:s size=2:i"
    digest: str = ""
    size: int = 0


class ContentInfo(Message, frozen=True):
    FIELDS: ClassVar[str] = "info=1:ContentSize"
    info: ContentSize | None = None


class ContentChunk(Message, frozen=True):
    FIELDS: ClassVar[str] = "offset=1:i data=2:b"
    offset: int = 0
    data: bytes = b""


class ContentWrite(Message, frozen=True):
    """action: 1 write, 2 commit."""

    FIELDS: ClassVar[str] = "action=1:i ref=2:s total=3:i expected=4:s offset=5:i data=6:b"
    action: int = 0
    ref: str = ""
    total: int = 0
    expected: str = ""
    offset: int = 0
    data: bytes = b""
