"""SLSA provenance: from which sources, and with which request, a result was built.

`mode=min` has no values of arguments and labels, and no names of secrets. `mode=max` has them, with the graph and the
Dockerfile. Source: slsa.dev/provenance v0.2 and v1; moby/buildkit docs/attestations/slsa-definitions.md.
"""

from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.image.reference import parse
from engine.builder.documents.manifests import Attestation, Json, digest_set, package_url
from engine.builder.documents.outputs import flag, invalid, one_of
from engine.builder.documents.redaction import ARGUMENT, without_arguments_in_query
from engine.formats.dockerfile.interface import DOCKERFILE, DOCKERFILE_VERSION
from engine.formats.dockerfile.platforms import format_platform
from engine.formats.llb.graph import Graph, Vertex
from engine.formats.llb.operations import (
    Exec,
    FileAction,
    Network,
    Platform,
    SecretOptions,
    SecretVariable,
    Source,
    User,
)
from engine.lib.gocompat import regexp
from engine.lib.gocompat.json_fields import omit_empty
from engine.lib.gocompat.rfc3339 import fixed_time_of
from engine.lib.printable import without_credentials

_TYPE_V02 = "https://mobyproject.org/buildkit@v1"
_TYPE_V1 = "https://github.com/moby/buildkit/blob/master/docs/attestations/slsa-definitions.md"
_NOT_ARGUMENTS = regexp.compile(
    r"cgroup-parent|image-resolve-mode|platform|cache-imports|context|filename"
    r"|(attest|vcs|local-sessionid|sharedkey|input-metadata):.*"
)
"""Options that describe the client's machine, or that have a field of their own."""
_GO_NAMES = {
    "process": "meta", "type": "mountType", "tmpfs": "TmpfsOpt", "cache": "cacheOpt", "secret": "secretOpt",
    "ssh": "SSHOpt", "id": "ID", "secret_env": "secretenv", "attributes": "attrs", "by_id": "byID",
    "remove_mount_stubs": "removeMountStubsRecursive", "dir_contents": "dirCopyContents", "parents": "makeParents",
    "unpack": "attemptUnpackDockerCompatibility", "create_dest": "createDestPath", "wildcard": "allowWildcard",
    "empty_wildcard": "allowEmptyWildcard", "include": "include_patterns", "exclude": "exclude_patterns",
    "always_replace": "alwaysReplaceExistingDestPaths", "mode_text": "modeStr", "required": "required_paths",
    "allow_missing": "allowNotFound", "ulimits": "ulimit", "architecture": "Architecture", "os": "OS",
    "variant": "Variant", "source": "sourceIndex",
}  # fmt: skip
"""Fields whose names in BuildKit's JSON are not ours in camel case."""
_OMITTED = ("proxy_env", "local.session", "local.unique", "oci.session")


class Parameters(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of `--attest type=provenance`.

    Attributes:
        is_max_mode: `mode=max`.
        is_complete: Fail if a source has no digest.
    """

    is_max_mode: bool = False
    version: str = "v1"
    builder: str = ""
    is_reproducible: bool = False
    is_complete: bool = False
    is_default: bool = False
    file: str = "provenance.json"


class Invocation(msgspec.Struct, frozen=True, kw_only=True):
    """The build of one graph. Times are Unix times in ns.

    Attributes:
        sources: The source vertices, each with its resolved digest; "" for files of the client.
        host: The engine's platform.
    """

    build_id: str
    frontend: str
    options: Mapping[str, str]
    graph: Graph
    sources: tuple[tuple[Vertex, str], ...]
    host: Platform
    started_at: int
    finished_at: int


def parameters_of(attributes: Mapping[str, str]) -> Parameters:
    """Parse the attributes of `--attest type=provenance`. Raises Rejected(INVALID)."""
    if flag(attributes, "capture-usage"):
        raise invalid("provenance with capture-usage is not supported")
    return Parameters(
        is_max_mode=one_of(attributes.get("mode", "max"), ("min", "max", "full"), "provenance mode") != "min",
        version=one_of(attributes.get("version", "v1"), ("v0.2", "v1"), "provenance SLSA version"),
        builder=attributes.get("builder-id", ""),
        is_reproducible=bool(flag(attributes, "reproducible")),
        is_complete=bool(flag(attributes, "complete-materials")),
        is_default=bool(flag(attributes, "inline-only")),
        file=attributes.get("filename", "provenance.json"),
    )


def provenance(invocation: Invocation, parameters: Parameters) -> Attestation:
    """Return the attestation. Raises Rejected(INVALID) if complete materials are demanded but missing."""
    facts = _Facts(invocation, parameters)
    if parameters.is_complete and facts.folders:
        raise invalid(f"provenance materials are incomplete: local sources {', '.join(facts.folders)}")
    return Attestation(
        predicate_type=f"https://slsa.dev/provenance/{parameters.version}",
        predicate=msgspec.json.encode(facts.as_v1() if parameters.version == "v1" else facts.as_v02()),
        file=parameters.file,
        is_default=parameters.is_default,
    )


class _Facts:
    """What both versions say, in different places."""

    def __init__(self, invocation: Invocation, parameters: Parameters) -> None:
        self._invocation = invocation
        self._parameters = parameters
        uris = [(_uri(vertex, digest), digest) for vertex, digest in invocation.sources]
        self.folders = sorted({uri.removeprefix("local://") for uri, _ in uris if uri.startswith("local://")})
        pinned = [(uri, digest) for uri, digest in uris if digest]
        self._digests = dict(sorted(pinned, key=lambda pair: (not pair[0].startswith("pkg:"), pair)))
        self._execs = [
            vertex.operation for vertex in invocation.graph.vertices.values() if isinstance(vertex.operation, Exec)
        ]
        self._options = {name: without_credentials(value) for name, value in invocation.options.items()}
        self._hidden = {
            name for name in invocation.options if not parameters.is_max_mode and name.startswith((ARGUMENT, "label:"))
        }
        self._language = omit_empty(dockerfileVersion=invocation.frontend == DOCKERFILE and DOCKERFILE_VERSION)
        self._has_request = bool(invocation.frontend) and not self._hidden
        self._is_hermetic = not self.folders and all(operation.network == Network.NONE for operation in self._execs)
        self._steps: dict[str, str] = {
            digest: f"step{number}" for number, digest in enumerate(invocation.graph.vertices)
        }

    def as_v1(self) -> Json:
        definition = omit_empty(
            buildType=_TYPE_V1,
            resolvedDependencies=self._materials(),
            externalParameters={"configSource": self._config_source("path"), "request": self._request()},
            internalParameters=omit_empty(
                buildConfig=self._build_config(),
                builderPlatform=format_platform(self._invocation.host),
                **self._language,
            ),
        )
        metadata = {
            "invocationId": self._invocation.build_id,
            "startedOn": fixed_time_of(self._invocation.started_at),
            "finishedOn": fixed_time_of(self._invocation.finished_at),
            "buildkit_metadata": self._extension(),
            "buildkit_completeness": {"request": self._has_request, "resolvedDependencies": not self.folders},
            **omit_empty(buildkit_hermetic=self._is_hermetic, buildkit_reproducible=self._parameters.is_reproducible),
        }
        details = {"builder": {"id": self._parameters.builder}, "metadata": metadata}
        return {"buildDefinition": definition, "runDetails": details}

    def as_v02(self) -> Json:
        return omit_empty(
            builder={"id": self._parameters.builder},
            buildType=_TYPE_V02,
            materials=self._materials(),
            invocation={
                "configSource": self._config_source("entryPoint"),
                "parameters": self._request(),
                "environment": {"platform": format_platform(self._invocation.host), **self._language},
            },
            buildConfig=self._build_config(),
            metadata={
                "buildInvocationID": self._invocation.build_id,
                "buildStartedOn": fixed_time_of(self._invocation.started_at),
                "buildFinishedOn": fixed_time_of(self._invocation.finished_at),
                "completeness": {"parameters": self._has_request, "environment": True, "materials": not self.folders},
                "reproducible": self._parameters.is_reproducible,
                f"{_TYPE_V02}#metadata": self._extension(),
                f"{_TYPE_V02}#hermetic": self._is_hermetic,
            },
        )

    def _materials(self) -> list[Json]:
        hidden = {name: self._invocation.options[name] for name in self._hidden}
        return [
            {"uri": without_arguments_in_query(uri, hidden) if "://" in uri else uri, "digest": digest_set(digest)}
            for uri, digest in self._digests.items()
        ]

    def _config_source(self, path_field: str) -> Json:
        uri = self._options.get("context", "")
        digest = self._digests.get(_without_folder(uri))
        return omit_empty(uri=uri, digest=digest and digest_set(digest), **{path_field: self._options.get("filename")})

    def _request(self) -> Json:
        visible = [name for name in self._options if name not in self._hidden and not _NOT_ARGUMENTS.fullmatch(name)]
        execs = self._execs if self._parameters.is_max_mode else []
        mounts = [mount for operation in execs for mount in operation.mounts]
        return omit_empty(
            frontend=self._invocation.frontend,
            args={name: self._options[name] for name in sorted(visible)},
            secrets=_ids(
                [
                    *(mount.secret for mount in mounts),
                    *(variable for operation in execs for variable in operation.secret_env),
                ]
            ),
            ssh=_ids(mount.ssh for mount in mounts),
            locals=[{"name": name} for name in self.folders],
        )

    def _build_config(self) -> Json:
        graph = self._invocation.graph
        if not self._parameters.is_max_mode or graph.result is None:
            return {}
        steps = [
            omit_empty(
                id=self._steps[digest],
                op=omit_empty(
                    Op={type(vertex.operation).__name__.lower(): _go_json(vertex.operation)},
                    platform=_go_json(vertex.platform),
                ),
                inputs=[f"{self._steps[edge.digest]}:{edge.index}" for edge in vertex.inputs],
            )
            for digest, vertex in graph.vertices.items()
        ]
        result = f"{self._steps[graph.result.digest]}:{graph.result.index}"
        steps.append({"id": f"step{len(steps)}", "op": {"Op": {}}, "inputs": [result]})
        return {"llbDefinition": steps, "digestMapping": self._steps}

    def _extension(self) -> Json:
        graph = self._invocation.graph if self._parameters.is_max_mode else Graph()
        source = omit_empty(
            locations={
                self._steps[digest]: {"locations": _go_json(places)} for digest, places in graph.locations.items()
            },
            infos=[omit_empty(filename=file.filename, language=file.language, data=file.data) for file in graph.files],
        )
        vcs = {name[4:]: value for name, value in self._options.items() if name.startswith("vcs:") and value}
        return omit_empty(vcs=vcs, source=source)


def _uri(vertex: Vertex, digest: str) -> str:
    source = vertex.operation
    assert isinstance(source, Source), "materials are sources"
    kind, _, name = source.identifier.partition("://")
    if kind in ("docker-image", "oci-layout"):
        image = parse(name)
        image = replace(image, digest="") if image.tag and image.digest == digest else image
        return package_url(image, vertex.platform, kind.partition("-")[0])
    if kind == "git":
        address, mark, fragment = name.partition("#")
        url = source.attributes.get("git.fullurl") or f"https://{address}"
        return without_credentials(_without_folder(url + mark + fragment))
    return without_credentials(source.identifier)


def _without_folder(url: str) -> str:
    """Return `repository#reference` of `repository#reference:folder`."""
    address, _, fragment = url.partition("#")
    return f"{address}#{fragment.partition(':')[0]}".removesuffix("#")


def _ids(secrets: Iterable[SecretOptions | SecretVariable | None]) -> list[Json]:
    optional: dict[str, bool] = {}
    for secret in secrets:
        if secret is None:
            continue
        name = secret.id or "default"
        optional[name] = secret.optional and optional.get(name, True)
    return [omit_empty(id=name, optional=optional[name]) for name in sorted(optional)]


def _go_json(value: object) -> object:
    """Return a value in a graph as Go encodes it in JSON."""
    if isinstance(value, tuple):
        return [_go_json(member) for member in value]
    if isinstance(value, Mapping):
        return {name: _go_json(member) for name, member in value.items() if name not in _OMITTED}
    if not isinstance(value, msgspec.Struct):
        return without_credentials(value) if isinstance(value, str) else value
    fields = {
        _GO_NAMES.get(name) or regexp.sub(r"_(.)", lambda match: match[1].upper(), name): _go_json(member)
        for name, member in msgspec.structs.asdict(value).items()
        if member and name not in _OMITTED
    }
    if isinstance(value, FileAction):
        numbers = {name: fields.pop(name, 0) for name in ("input", "secondaryInput", "output")}
        return {**numbers, "Action": fields}
    return {"User": fields} if isinstance(value, User) else fields
