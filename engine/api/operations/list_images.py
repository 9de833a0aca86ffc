"""`docker images`: selects images and adds data about their indexes (IMG-08).

Source: moby daemon/images/images.go for the filters, daemon/containerd/image_list.go for manifests.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from engine.aggregates.image.image import ImageState, ImageStatus
from engine.aggregates.values.image.manifest import descriptor
from engine.aggregates.values.image.reference import parse
from engine.api.context import ApiContext
from engine.api.filters import Filters
from engine.api.operations.image_platforms import find
from engine.api.operations.prune import prune_label_match
from engine.api.serializers import image_manifests
from engine.api.serializers import images as shapes
from engine.errors import Reason, Rejected
from engine.gocompat import regexp, regexp_limits
from engine.gocompat.timestamps import timestamp_ns
from engine.version import ApiVersion

LIST_FILTERS = frozenset({"dangling", "label", "label!", "before", "since", "reference", "until"})
_WILDCARDS = frozenset("*?[\\")
_GLOB_PART = regexp.compile(r"(?s)\\.|\[[^\]]*\]?|.")


async def summary_of(
    context: ApiContext,
    state: ImageState,
    version: ApiVersion,
    shared: Counter[str] | None,
    *,
    manifests: bool,
    identity: bool = False,
) -> dict[str, Any]:
    """Return an entry of the list. shared: how often each layer is used, if the sizes of shared layers are
    requested."""
    users = len(context.views.containers.using_image(state.image_id))
    facts = shapes.ListFacts(containers=users, shared=shared)
    target = await target_of(context, state, version, manifests=manifests, identity=identity)
    return shapes.summary(state, facts, version) | target


async def target_of(
    context: ApiContext, state: ImageState, version: ApiVersion, *, manifests: bool, identity: bool = False
) -> dict[str, Any]:
    """Return `Descriptor` (since 1.48): what the image's name stands for, possibly an index; and `Manifests` if
    requested, each with its `Identity` if that is."""
    if context.config.classic_store:
        return {}

    def part_of(image: ImageState) -> image_manifests.Part:
        users = tuple(user.container_id for user in context.views.containers.using_image(image.image_id))
        return image_manifests.Part(
            state=image, containers=users, identity=identity_of(context, image) if identity else {}
        )

    images = context.views.images
    index = images.main_index(state)
    shape: dict[str, Any] = {}
    target = state.indexes[index].index if index else state.manifest
    if target is not None and version >= (1, 48):
        shape["Descriptor"] = descriptor(target)
    if manifests and index:
        parts = {part.indexes[index].manifest.digest: part_of(part) for part in images.of_index(index)}
        entries = await context.images.entries_of(index)
        shape["Manifests"] = [image_manifests.of_entry(entry, parts, index) for entry in entries]
    elif manifests:
        shape["Manifests"] = [image_manifests.of_image(part_of(state))] if state.manifest is not None else []
    return shape


def identity_of(context: ApiContext, state: ImageState) -> dict[str, Any]:
    """Return the field `Identity`, if the image has one."""
    return {} if context.config.classic_store else shapes.identity(state, context.views.images.repositories_of(state))


def filtered(context: ApiContext, filters: Filters, *, every: bool) -> list[ImageState]:
    """Return the images that match the filters (IMG-08), newest first."""
    filters.validate(LIST_FILTERS)
    dangling = filters.boolean("dangling", default=False) if "dangling" in filters else None
    until = (timestamp_ns(text, now_ns=context.clock.now_ns()) for text in filters.get("until"))
    before = min((*_created(context, filters, "before"), *until), default=None)
    since = max(_created(context, filters, "since"), default=None)
    parents = {state.parent for state in context.views.images}
    found = [
        state
        for state in context.views.images
        if state.status is ImageStatus.READY
        and (before is None or state.created_at < before)
        and (since is None or state.created_at > since)
        and prune_label_match(filters, state.labels)
        and (dangling is None or dangling == (not state.references and not context.views.images.is_part(state)))
        and (every or _named(state) or not (state.image_id in parents or context.views.images.is_part(state)))
        and (every or dangling or _named(state) or not state.bases)
    ]
    if "reference" in filters:
        matches = _reference_matcher(filters.get("reference"))
        found = [narrowed for state in found if _named(narrowed := _narrowed(state, matches))]
    return sorted(found, key=lambda state: (state.created_at, state.added_at), reverse=True)


def _named(state: ImageState) -> bool:
    return bool(state.references or state.repository_digests)


def _created(context: ApiContext, filters: Filters, key: str) -> list[int]:
    """Return when the images in a filter were created. An image is listed if it meets all of them, as in moby."""
    return [find(context, name).created_at for name in filters.get(key)]


def _reference_matcher(globs: Sequence[str]) -> Callable[[str], bool]:
    """Return whether a name matches one of the patterns, as `name` or `name:tag`, in short or full form.

    `*` does not match a slash. Source: moby daemon/containerd/image_list.go.

    Raises:
        Rejected: A pattern is invalid, or they are too large.
    """
    literals = {glob for glob in globs if _WILDCARDS.isdisjoint(glob)}
    wild = [glob for glob in globs if glob not in literals]
    too_large = Rejected(Reason.INVALID, "invalid filter 'reference': too many or too large patterns")
    if sum(map(len, wild)) > regexp_limits.PATTERNS_LENGTH_MAX:
        raise too_large
    try:
        expressions = regexp_limits.all_compiled([_expression_of(glob) for glob in wild]).values()
    except regexp.PatternTooLargeError as error:
        raise too_large from error
    except regexp.PatternError as error:
        raise Rejected(Reason.INVALID, "syntax error in pattern") from error

    budget = regexp_limits.SearchBudget()

    def matches(name: str) -> bool:
        reference = parse(name)
        forms = {reference.familiar, reference.familiar_name, str(reference), reference.repository}
        if not literals.isdisjoint(forms):
            return True
        try:
            return any(budget.matches(expression, form) for expression in expressions for form in forms)
        except regexp.PatternTooLargeError as error:
            raise too_large from error

    return matches


def _narrowed(state: ImageState, matches: Callable[[str], bool]) -> ImageState:
    """Return the image with only the names that match."""
    return replace(
        state,
        references=frozenset(filter(matches, state.references)),
        repository_digests=frozenset(filter(matches, state.repository_digests)),
    )


def _expression_of(glob: str) -> str:
    """Convert a pattern of Go's path.Match to a regular expression, which is invalid if a bracket is not closed."""
    translated = ""
    for part in _GLOB_PART.findall(glob):
        if part == "*":
            translated += "[^/]*"
        elif part == "?":
            translated += "[^/]"
        elif part.startswith("["):
            translated += part
        else:
            translated += regexp.escape(part[-1])
    return f"^{translated}$"
