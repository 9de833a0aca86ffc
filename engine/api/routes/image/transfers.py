"""`/images/...`: pull, import, load, save, push."""

import trio
from quart import Blueprint, Response

from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.platform import parse as parse_platform
from engine.api.http.request import request
from engine.api.http.streaming import Emit, eager_raw_response, progress_stream
from engine.api.params import Query, cause_of, decode_platform, optional_credentials
from engine.lib.errors import AuthenticationError, DriverError, Reason, Rejected
from engine.lib.gocompat import regexp
from engine.lib.printable import without_url_secrets
from engine.lib.retries import reporting_retries_to
from engine.planning.image.references import pull_reference, push_reference, tag_reference
from engine.planning.image.requests import ImportRequest, LoadRequest, PullRequest, PushRequest
from engine.reactors.image import progress
from engine.reactors.image.reactor import ImageReactor

TAR = "application/x-tar"
_SILENT_RETRIES_S = 5.0
"""How long after its first failure a pull is still repeated, if its response has not begun."""
_ESCAPED_HOST = regexp.compile(r"[^:/]+://[^/?#]*?(%[0-7][0-9A-Fa-f])")
"""A URL with escaped ASCII in its host, which was probably a path. Source: Go's net/url."""


def blueprint(images: ImageReactor) -> Blueprint:
    routes = Blueprint("image_transfers", __name__)

    @routes.post("/images/create")
    async def create() -> Response:
        query = Query.of(request)
        text = query.text("platform") if request.api_version >= (1, 32) else ""
        platform = parse_platform(text, images.host_platform) if text else None
        if query.text("fromImage"):
            return await _pull(images, query, platform)
        return await _import(images, query, platform)

    @routes.post("/images/load")
    async def load() -> Response:
        cause = cause_of(request)
        body = request.body
        query = Query.of(request)
        options = LoadRequest(
            quiet=query.flag("quiet", default=True), platforms=_platforms(), is_unnamed=query.flag("unnamed")
        )

        async def produce(emit: Emit) -> None:
            await images.load(body, options, emit, cause)

        return await progress_stream(produce, always_ok=True)

    @routes.get("/images/get")
    async def save_many() -> Response:
        names = Query.of(request).all("names")
        return await eager_raw_response(images.save(names, cause_of(request), _platforms()), TAR)

    @routes.get("/images/<path:name>/get")
    async def save(name: str) -> Response:
        return await eager_raw_response(images.save((name,), cause_of(request), _platforms()), TAR)

    @routes.post("/images/<path:name>/push")
    async def push(name: str) -> Response:
        query = Query.of(request)
        reference = push_reference(name, query.text("tag"))
        platform_text = query.text("platform") if request.api_version >= (1, 46) else ""
        platform = decode_platform(platform_text) if platform_text else None
        options = PushRequest(reference=reference, platform=platform, credentials=optional_credentials(request))
        cause = cause_of(request)

        async def produce(emit: Emit) -> None:
            await images.push(options, emit, cause)

        return await progress_stream(produce)

    return routes


class _PullOutput:
    """The messages of one pull, of which a retry is never the first.

    The first message commits the status 200. docker-py ignores errors in the stream, so a pull that fails to get its
    manifest after that would return the old image as if it were up to date.
    """

    def __init__(self, emit: Emit, name: str) -> None:
        self._emit = emit
        self._name = name
        self._has_begun = False
        self._deadline_s: float | None = None

    async def emit(self, message: object) -> None:
        self._has_begun = True
        await self._emit(message)

    async def on_retry(self, reason: str, delay_s: float) -> bool:
        """Show a retry if the response has begun. Until then, allow only those of a few seconds."""
        if self._has_begun:
            await self._emit(progress.update(self._name, progress.retry_text(reason, delay_s)))
            return True
        if self._deadline_s is None:
            self._deadline_s = trio.current_time() + _SILENT_RETRIES_S
        return trio.current_time() + delay_s <= self._deadline_s


async def _pull(images: ImageReactor, query: Query, platform: Platform | None) -> Response:
    reference, all_tags = pull_reference(query.text("fromImage"), query.text("tag"))
    if reference.familiar_name == "scratch":
        raise Rejected(Reason.FORBIDDEN, "'scratch' is a reserved name")
    options = PullRequest(
        reference=reference,
        platform=platform,
        credentials=optional_credentials(request),
        all_tags=all_tags,
        keeps_digest=True,
    )
    cause = cause_of(request)

    async def produce(emit: Emit) -> None:
        output = _PullOutput(emit, reference.familiar)
        try:
            with reporting_retries_to(output.on_retry):
                await images.pull(options, output.emit, cause)
        except AuthenticationError as error:
            # dockerd answers 500 here. With 401 the CLI would ask for a password, even without a user.
            raise DriverError(error.operation, error.message) from error

    return await progress_stream(produce)


async def _import(images: ImageReactor, query: Query, platform: Platform | None) -> Response:
    source = query.text("fromSrc")
    reference = tag_reference(query.text("repo"), query.text("tag"))
    body = request.body
    cause = cause_of(request)
    url = source if "://" in source else f"http://{source}"
    if escaped := _ESCAPED_HOST.match(url):
        raise Rejected(Reason.INVALID, f'parse "{url}": invalid URL escape "{escaped[1]}"')
    options = ImportRequest(
        platform=platform or images.host_platform,
        reference=reference,
        message=query.text("message") or f"Imported from {_without_secrets(source)}",
        changes=tuple(query.all("changes")),
        url="" if source == "-" else url,
    )

    async def produce(emit: Emit) -> None:
        await emit({"status": await images.import_image(body, options, emit, cause)})

    return await progress_stream(produce)


def _without_secrets(source: str) -> str:
    """Hide the secrets of a URL, whose scheme is optional. The comment is pushed with the image."""
    return without_url_secrets(source) if "://" in source else without_url_secrets(f"://{source}").removeprefix("://")


def _platforms() -> tuple[Platform, ...]:
    """Return the requested platforms of an archive. Raises Rejected(INVALID)."""
    version = request.api_version
    texts = Query.of(request).all("platform") if version >= (1, 48) else ()
    if len(texts) > 1 and version < (1, 52):
        raise Rejected(
            Reason.INVALID,
            "multiple platform parameters are not supported in this API version; use API version 1.52 or later",
        )
    return tuple(decode_platform(text) for text in texts if text)
