"""`docker images`: selects images by filters. Source: moby daemon/images/images.go."""

from collections.abc import Callable, Sequence

from engine.aggregates.image.image import FAILED_STEP, ImageState, ImageStatus
from engine.aggregates.values.image.reference import parse
from engine.lib.concurrency.waiting import Yielding
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp, regexp_limits
from engine.lib.gocompat.timestamps import timestamp_ns
from engine.operations.filters import Filters
from engine.operations.prune import matches_label_filters
from engine.projections.images import Images, Names

LIST_FILTERS = frozenset({"dangling", "label", "label!", "before", "since", "reference", "until"})
_WILDCARDS = frozenset("*?[\\")
_GLOB_PART = regexp.compile(r"(?s)\\.|\[[^\]]*\]?|.")


async def select_images(
    images: Images, filters: Filters, now_ns: int, *, include_all: bool
) -> list[tuple[ImageState, Names]]:
    """Return the images that match the filters, newest first, each with those of its names that match.

    Intermediate images of builds are returned only with `include_all`. A multi-platform name is listed with one of its
    images; the images of its other platforms are omitted unless they have a name of their own.

    Raises:
        Rejected: A filter is invalid, or names an image that does not exist.
    """
    filters.validate(LIST_FILTERS)
    dangling = filters.boolean("dangling", default=False) if "dangling" in filters else None
    # An image must meet all values of `before` and `since`, as in moby.
    upper_bounds = [images.find(name).created_at for name in filters.get("before")]
    upper_bounds += [timestamp_ns(text, now_ns=now_ns) for text in filters.get("until")]
    before = min(upper_bounds, default=None)
    since = max((images.find(name).created_at for name in filters.get("since")), default=None)
    matches = _reference_matcher(filters.get("reference")) if "reference" in filters else None
    selected = []
    async for state in Yielding(images):
        is_in_period = (before is None or state.created_at < before) and (since is None or state.created_at > since)
        if state.status is not ImageStatus.READY or not (is_in_period and matches_label_filters(filters, state.labels)):
            continue
        if dangling is not None and dangling != images.is_dangling(state.image_id):
            continue
        names = images.names_of(state.image_id)
        if matches is not None:
            names = Names.of(filter(matches, names.all))
        if names.all or (matches is None and _is_listed(state, images, include_all, wants_dangling=bool(dangling))):
            selected.append((state, names))
    return sorted(selected, key=lambda row: (row[0].created_at, row[0].added_at), reverse=True)


def _is_listed(state: ImageState, images: Images, include_all: bool, *, wants_dangling: bool) -> bool:
    """Return whether an image without a name is listed."""
    if images.is_other_platform(state.image_id):
        return False
    if state.image_id in images.parents or images.is_only_base(state):
        return include_all
    return include_all or wants_dangling or state.origin != FAILED_STEP


def _reference_matcher(globs: Sequence[str]) -> Callable[[str], bool]:
    """Return whether a name matches one of the patterns, as `name` or `name:tag`, in short or full form.

    `*` does not match a slash. Source: moby daemon/containerd/image_list.go.

    Raises:
        Rejected: A pattern is invalid, or they are too large.
    """
    literals = {glob for glob in globs if _WILDCARDS.isdisjoint(glob)}
    patterns = [glob for glob in globs if glob not in literals]
    too_large = Rejected(Reason.INVALID, "invalid filter 'reference': too many or too large patterns")
    if sum(map(len, patterns)) > regexp_limits.PATTERNS_LENGTH_MAX:
        raise too_large
    try:
        expressions = regexp_limits.all_compiled([_expression_of(glob) for glob in patterns]).values()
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
