"""Docker's filters for listing and pruning: their JSON form, and their matching rules.

Two forms are accepted: `{"label":["a=b"]}` and `{"label":{"a=b":true}}`, which the CLI sends. Source of the rules: moby
daemon/internal/filters (ExactMatch, Match, FuzzyMatch, MatchKVList, GetBoolOrDefault).
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

import msgspec

from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp, regexp_limits
from engine.lib.gocompat.strconv import FALSE, TRUE
from engine.lib.gocompat.unicode import without_lone_surrogates

VALUES_MAX = 1024
"""The most filter values of one request. Each value is compared with each object, on the event loop."""
_LITERAL = regexp.compile(r"[\w/-]*")


class NameMatcher:
    """Matches names against the values of a request's `name` filter. Each is literal text or a regular expression.

    It is also used for the `id` filter of networks.

    Raises:
        Rejected: The expressions are too large, or their searches together take too long.
    """

    def __init__(self, values: Sequence[str], key: str = "name") -> None:
        self._key = key
        self._literals = [value for value in values if _LITERAL.fullmatch(value)]
        sources = [value for value in values if not _LITERAL.fullmatch(value)]
        self._budget = regexp_limits.SearchBudget()
        with _as_invalid(key):
            # Invalid expressions match nothing, as in moby.
            self._patterns = regexp_limits.all_compiled(sources, skip_invalid=True).values()

    def matches(self, name: str) -> bool:
        """Return whether any of the values matches a part of the name."""
        if any(map(name.__contains__, self._literals)):
            return True
        with _as_invalid(self._key):
            return any(self._budget.matches(pattern, name) for pattern in self._patterns)


class Filters(msgspec.Struct, frozen=True):
    """The filters of a request, such as `label=a=b`: a list of values for each key, in the client's order."""

    values: Mapping[str, tuple[str, ...]] = {}
    names: NameMatcher | None = None

    def get(self, key: str) -> tuple[str, ...]:
        return self.values.get(key, ())

    def __contains__(self, key: str) -> bool:
        return key in self.values

    def validate(self, accepted: Collection[str]) -> Filters:
        """Check that all keys are accepted, and return the filters. Raises Rejected(INVALID) `invalid filter 'x'`."""
        for key in self.values:
            if key not in accepted:
                raise Rejected(Reason.INVALID, f"invalid filter '{key}'")
        return self

    def exact(self, key: str, candidate: str) -> bool:
        values = self.get(key)
        return not values or candidate in values

    def match_name(self, name: str) -> bool:
        """Return whether a name passes the `name` filter: a value equals the name or matches a part of it.

        Without that filter, every name passes. Raises Rejected if the regular expressions take too long.
        """
        return self.exact("name", name) or (self.names is not None and self.names.matches(name))

    def prefix(self, key: str, candidate: str) -> bool:
        """Return whether `candidate` starts with one of the values of the filter `key`, or that filter has no values.

        For example, the ids of services are matched this way.
        """
        values = self.get(key)
        return not values or any(candidate.startswith(value) for value in values)

    def labels(self, key: str, labels: Mapping[str, str] | None) -> bool:
        """Return whether `labels` satisfy every value of the filter `key`. A value is `name` or `name=value`."""
        return all(_has_label(label_filter, labels or {}) for label_filter in self.get(key))

    def swarm_labels(self, key: str, labels: Mapping[str, str]) -> bool:
        """Return whether a swarm object's `labels` satisfy every value of the filter `key`, such as `name=value`.

        Unlike in `labels`, `name=` matches a label with any value, as in swarmkit.
        """
        pairs = [value.partition("=") for value in self.get(key)]
        return all(name in labels and (not value or labels[name] == value) for name, _, value in pairs)

    def boolean(self, key: str, *, default: bool) -> bool:
        """Return the value of a boolean filter such as `dangling`, or `default` if the filter is absent.

        Raises Rejected(INVALID), such as `invalid filter 'dangling=[x]'`, unless the key has exactly one value, and
        that is a boolean.
        """
        if key not in self.values:
            return default
        values = self.get(key)
        truth = any(value in TRUE for value in values)
        falsehood = any(value in FALSE for value in values)
        if len(values) != 1 or truth == falsehood:
            raise self.invalid(key)
        return truth

    def invalid(self, key: str) -> Rejected:
        """Return the error which says that the values of the filter `key` are invalid, for callers that parse them."""
        return Rejected(Reason.INVALID, f"invalid filter '{key}=[{' '.join(self.get(key))}]'")


NO_FILTERS = Filters()


def parse(text: str) -> Filters:
    """Parse the JSON of a request's `filters` parameter; "" means no filters.

    Both `{"label":["a=b"]}` and `{"label":{"a=b":true}}` are accepted. Raises Rejected(INVALID) `invalid filter` if the
    text is malformed, has too many values, or the regular expressions of `name` are too large.
    """
    if not text:
        return NO_FILTERS
    text = without_lone_surrogates(text)
    try:
        raw = msgspec.json.decode(text, type=dict[str, dict[str, bool | None] | list[str | None] | None] | None)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise Rejected(Reason.INVALID, "invalid filter") from error
    filters = Filters({key: tuple(value or "" for value in values or ()) for key, values in (raw or {}).items()})
    if sum(map(len, filters.values.values())) > VALUES_MAX:
        raise Rejected(Reason.INVALID, f"invalid filter: more than {VALUES_MAX} values")
    return Filters(filters.values, NameMatcher(filters.get("name"))) if filters.get("name") else filters


@contextmanager
def _as_invalid(key: str) -> Iterator[None]:
    try:
        yield
    except regexp.PatternTooLargeError as error:
        raise Rejected(Reason.INVALID, f"invalid filter '{key}': {error}") from error


def _has_label(label_filter: str, labels: Mapping[str, str]) -> bool:
    name, has_value, value = label_filter.partition("=")
    return name in labels and (not has_value or labels[name] == value)
