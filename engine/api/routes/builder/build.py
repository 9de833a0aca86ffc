"""`POST /build`: builds an image from a build context, which is sent as a tar.

Source: moby daemon/server/router/build/build_routes.go.
"""

from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.platform import parse as parse_platform
from engine.aggregates.values.image.reference import Reference, parse
from engine.api.http.request import EngineRequest, current_request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import Emit, progress_stream
from engine.api.params import Query, cause_of, credentials_by_registry
from engine.builder.loader import BuilderLoader
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import json_matching, timestamps
from engine.operations.prune import is_dry_run, matches_label_filters, record_prune
from engine.planning.builder.cache_policy import AGES, Prune, terms_of
from engine.planning.builder.requests import CLIENT, UPLOAD, ArchiveBuild, BuildOutput
from engine.reactors.retention import RetentionPolicy
lazy from engine.formats.dockerfile.git import parse_git  # an engine that never builds loads no frontend

if TYPE_CHECKING:
    from engine.builder.facade import Builder

_LIMITS = ("memory", "memswap", "cpushares", "cpuperiod", "cpuquota", "cpusetcpus", "cpusetmems")
_CACHE_FILTERS = frozenset("until unused-for id parent type description inuse shared private".split())
_DEFAULT_NETWORKS = frozenset({"", "default", "bridge"})


class _Ulimit(msgspec.Struct, frozen=True):
    name: str = msgspec.field(name="Name")
    soft: int = msgspec.field(name="Soft", default=0)
    hard: int = msgspec.field(name="Hard", default=0)


def blueprint(
    store: StateStore, retention: RetentionPolicy, builder: BuilderLoader | None, host: Platform, *, experimental: bool
) -> Blueprint:
    routes = Blueprint("build", __name__)

    @routes.post("/build")
    async def build() -> Response:
        request = current_request()
        query = Query.of(request)
        _refuse_unsupported(query, experimental=experimental)
        archive_build = _parse_build(query, request, host)
        cause = cause_of(request)
        builds = await load_builder(builder)

        async def produce(emit: Emit) -> None:
            await builds.build_archive(archive_build, request.body, emit, cause)

        return await progress_stream(produce, is_build=True)

    @routes.post("/build/cancel")
    async def cancel() -> Response:
        client_id = Query.of(current_request()).text("id")
        if not client_id:
            raise Rejected(Reason.INVALID, "build ID not provided")
        (await load_builder(builder)).cancel(client_id)
        return empty(200)

    @routes.post("/build/prune")
    async def prune() -> Response:
        request = current_request()
        request.cancel_on_disconnect()
        query = Query.of(request)
        options = replace(_parse_prune(query, request, store.clock.now_ns()), dry_run=is_dry_run(query.filters()))
        has_match = matches_label_filters(query.filters(), None)  # The records have no labels.
        removed = await (await load_builder(builder)).prune(options, cause_of(request)) if has_match else ()
        reclaimed = sum(record.size for record in removed)
        if not options.dry_run:
            await record_prune(store, "builder", reclaimed, cause_of(request))
            if removed:
                await retention.finish_cache_prune(cause_of(request))
        return json_response({"CachesDeleted": [record.id for record in removed], "SpaceReclaimed": reclaimed})

    return routes


def _parse_prune(query: Query, request: EngineRequest, now_ns: int) -> Prune:
    """Parse the parameters of `/build/prune`. Raises Rejected."""
    all_filters = query.filters().validate(_CACHE_FILTERS | {"dry-run", "label", "label!"})
    until = [value for name in AGES for value in all_filters.get(name)]
    if len(until) > 1:
        raise Rejected(Reason.INVALID, "more than one until filter specified")
    until_ns = timestamps.timestamp_ns(until[0], now_ns=now_ns) if until else now_ns
    filters = {name: all_filters.get(name) for name in _CACHE_FILTERS - AGES if all_filters.get(name)}
    if any(len(values) > 1 for values in filters.values()):
        raise Rejected(Reason.INVALID, "filters expect only one value")
    if empty_name := next((name for name, values in filters.items() if not values[0]), ""):
        raise all_filters.invalid(empty_name)  # Otherwise `id=$UNSET` would select every record.
    terms = terms_of((name, values[0]) for name, values in filters.items())
    reserved = query.integer("keep-storage") or 0
    if request.api_version < (1, 48):
        return Prune(all=query.flag("all"), unused_ns=now_ns - until_ns, filters=(terms,), reserved=reserved)
    return Prune(
        all=query.flag("all"),
        unused_ns=now_ns - until_ns,
        filters=(terms,),
        reserved=query.integer("reserved-space") or reserved,
        max_used=query.integer("max-used-space") or 0,
        min_free=query.integer("min-free-space") or 0,
    )


async def load_builder(builder: BuilderLoader | None) -> Builder:
    """Return the builder, which is imported at its first use.

    Raises:
        Rejected: The engine is read-only.
    """
    if builder is None:
        raise Rejected(Reason.UNAVAILABLE, "the engine is read-only and cannot build images")
    return await builder.load()


def _refuse_unsupported(query: Query, *, experimental: bool) -> None:
    if query.flag("squash") and experimental:
        raise Rejected(Reason.NOT_IMPLEMENTED, "squash is not implemented by this engine: use a multi-stage build")
    if query.flag("squash"):
        raise Rejected(Reason.INVALID, "squash is only supported with experimental mode")
    if query.text("version") not in ("", "1", "2"):
        raise Rejected(Reason.INVALID, f'invalid version "{query.text("version")}"')
    if query.text("isolation").lower() not in ("", "default"):
        raise Rejected(Reason.INVALID, f'unsupported isolation: "{query.text("isolation")}"')
    if query.all("securityopt"):
        raise Rejected(Reason.INVALID, "security options are not supported on linux")


def _parse_build(query: Query, request: EngineRequest, host_platform: Platform) -> ArchiveBuild:
    """Parse the parameters of `/build`. Raises Rejected."""
    network = query.text("networkmode")
    is_buildkit = query.text("version") == "2"
    remote = query.text("remote")
    ulimits = _json(query, "ulimits", tuple[_Ulimit, ...], "ulimit settings")
    options = {
        "context": "" if is_buildkit and remote in (CLIENT, UPLOAD) else _remote(remote),
        "filename": query.text("dockerfile") or "Dockerfile",
        "target": query.text("target"),
        "cgroup-parent": query.text("cgroupparent"),
        "add-hosts": ",".join(_host(entry) for entry in query.all("extrahosts")),
        "ulimit": ",".join(f"{limit.name}={limit.soft}:{limit.hard}" for limit in ulimits),
        "shm-size": _positive(query, "shmsize"),
        **{name: query.text(name) if name.startswith("cpuset") else _positive(query, name) for name in _LIMITS},
        "force-network-mode": network if network in ("host", "none") else "",
    }
    options = {name: value for name, value in options.items() if value}
    if query.flag("nocache"):
        options["no-cache"] = ""
    if request.api_version >= (1, 32) and query.text("platform"):
        options["platform"] = str(parse_platform(query.text("platform"), host_platform))
    arguments = _json(query, "buildargs", dict[str, str | None], "build args")
    options |= {f"build-arg:{name}": value for name, value in arguments.items() if value is not None}
    labels = _json(query, "labels", dict[str, str], "labels")
    options |= {f"label:{name}": value for name, value in labels.items()}
    return ArchiveBuild(
        options=options,
        names=_names(query),
        network="" if network in _DEFAULT_NETWORKS else network,
        pull=query.flag("pull"),
        quiet=query.flag("q"),
        cache_from=_json(query, "cachefrom", tuple[str, ...], "cache-from"),
        credentials=credentials_by_registry(request),
        build_id=query.text("buildid"),
        remote=remote,
        is_buildkit=is_buildkit,
        session=query.text("session"),
        outputs=_json(query, "outputs", tuple[BuildOutput, ...], "outputs"),
    )


def _remote(address: str) -> str:
    """Check the address of a context: empty, of a repository, or a URL."""
    if address and not address.startswith(("http://", "https://")) and parse_git(address) is None:
        raise Rejected(Reason.INVALID, f"remoteURL ({address}) could not be recognized as URL")
    return address


def _names(query: Query) -> tuple[Reference, ...]:
    references = []
    for text in query.all("t"):
        if not text:
            continue
        reference = parse(text)
        if reference.digest:
            raise Rejected(Reason.INVALID, "build tag cannot contain a digest")
        references.append(reference.with_default_tag())
    return tuple(dict.fromkeys(references))


def _positive(query: Query, name: str) -> str:
    """Return a number as text; "" if it is missing or zero, which means no limit."""
    return str(query.integer(name) or "")


def _host(entry: str) -> str:
    """Convert `name:address` to the frontend's form."""
    name, _, address = entry.partition(":")
    return f"{name}={address}"


def _json[T](query: Query, name: str, kind: type[T], description: str) -> T:
    """Decode a JSON parameter; an empty value of its type if it is missing or null."""
    text = query.text(name)
    try:
        return json_matching.decode(text or "null", kind)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"error reading {description}: {error}") from error
