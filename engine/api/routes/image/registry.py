"""`/auth`, `/distribution/...`, `/images/search`: requests to a registry."""

from typing import override

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.values.image.manifest import ImageIndex, parse_manifest
from engine.aggregates.values.image.reference import (
    DEFAULT_DOMAIN,
    LEGACY_DEFAULT_DOMAIN,
    OFFICIAL_REPOSITORY_PREFIX,
    parse,
)
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import json_response
from engine.api.params import Query, optional_credentials
from engine.api.serializers import distribution as serializers
from engine.drivers.interfaces.registry import Credentials
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.operations.filters import Filters
from engine.reactors.image.registry_queries import RegistryQueries

SEARCH_FILTERS = frozenset({"is-automated", "is-official", "stars"})
SEARCH_LIMIT_DEFAULT = 25
SEARCH_LIMIT_MAX = 100


class AuthBody(msgspec.Struct, frozen=True, kw_only=True):
    """Docker's AuthConfig, whose keys are in lower case."""

    username: str = ""
    password: str = ""
    serveraddress: str = ""
    identitytoken: str = ""
    registrytoken: str = ""

    @override
    def __repr__(self) -> str:
        return "AuthBody(***)"


def blueprint(registry: RegistryQueries) -> Blueprint:
    routes = Blueprint("registry", __name__)

    @routes.post("/auth")
    async def auth() -> Response:
        body = await decode_body(request, AuthBody)
        credentials = Credentials(
            username=body.username,
            password=body.password,
            identity_token=body.identitytoken,
            registry_token=body.registrytoken,
        )
        token = await registry.login(body.serveraddress, credentials)
        return json_response({"Status": "Login Succeeded", "IdentityToken": token})

    @routes.get("/distribution/<path:name>/json")
    async def distribution(name: str) -> Response:
        reference = parse(name).with_default_tag()
        credentials = optional_credentials(request)
        manifest = await registry.manifest(reference, credentials)
        parsed = parse_manifest(manifest.body, manifest.descriptor.media_type)
        if isinstance(parsed, ImageIndex):
            platforms = serializers.index_platforms(manifest.body)
        else:
            platforms = serializers.config_platforms(await registry.config(reference, parsed.config, credentials))
        return json_response(serializers.inspect(manifest.descriptor, parsed.media_type, platforms))

    @routes.get("/images/search")
    async def search() -> Response:
        query = Query.of(request)
        credentials = optional_credentials(request)
        filters = query.filters().validate(SEARCH_FILTERS)
        official = filters.boolean("is-official", default=False)
        stars = _stars(filters)
        if filters.boolean("is-automated", default=False):
            return json_response([])  # according to moby, automated builds no longer exist
        domain, term = _split_search_term(query.text("term"))
        limit = _limit(query.text("limit"))
        results = await registry.search(domain, term, limit, credentials)
        return json_response(
            [
                replace(result, is_automated=False)
                for result in results
                if ("is-official" not in filters or result.is_official == official) and result.star_count >= stars
            ]
        )

    return routes


def _split_search_term(text: str) -> tuple[str, str]:
    """Split a search into (registry, term): `ubuntu`, `registry.example.com/team/app`. Raises Rejected(INVALID)."""
    if "://" in text:
        message = f"invalid repository name: repository name ({text}) should not have a scheme"
        raise Rejected(Reason.INVALID, message)
    head, slash, rest = text.partition("/")
    if not slash or ("." not in head and ":" not in head and head != "localhost"):
        head = DEFAULT_DOMAIN
        rest = text
    if head in (DEFAULT_DOMAIN, LEGACY_DEFAULT_DOMAIN):
        return DEFAULT_DOMAIN, rest.removeprefix(OFFICIAL_REPOSITORY_PREFIX)
    return parse(f"{head}/any").domain, rest  # raises an error for an invalid host


def _limit(text: str) -> int:
    """Parse the limit. 0 and "" mean moby's default. Raises Rejected(INVALID)."""
    limit = _number(text, "invalid limit specified") if text else 0
    if limit and not 1 <= limit <= SEARCH_LIMIT_MAX:
        raise Rejected(Reason.INVALID, f"limit {limit} is outside the range of [1, {SEARCH_LIMIT_MAX}]")
    return limit or SEARCH_LIMIT_DEFAULT


def _stars(filters: Filters) -> int:
    return max((_number(text, f"invalid filter 'stars={text}'") for text in filters.get("stars")), default=0)


def _number(text: str, error_prefix: str) -> int:
    if not regexp.fullmatch(r"[+-]?[0-9]{1,18}", text):
        raise Rejected(Reason.INVALID, f'{error_prefix}: strconv.Atoi: parsing "{text}": invalid syntax')
    return int(text)
