"""`?filters=`: the JSON map of list and prune requests, and its matching rules.

Two forms are accepted: `{"label":["a=b"]}` and `{"label":{"a=b":true}}`, which the CLI sends. Source of the rules: moby
daemon/internal/filters (ExactMatch, Match, FuzzyMatch, MatchKVList, GetBoolOrDefault).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import lru_cache

import msgspec

from engine.aggregates.decider import Reason, Rejected
from engine.aggregates.values import patterns, regexp

VALUES_MAX = 1024
"""Of one request. Each value is compared with each object, on the event loop."""
_PLAIN = regexp.compile(r"[\w/-]*")
_TRUE = frozenset({"1", "true", "True", "TRUE", "t", "T"})
_FALSE = frozenset({"0", "false", "False", "FALSE", "f", "F"})


class Filters(msgspec.Struct, frozen=True):
    """The values of each key, in the client's order. A missing key matches everything."""

    values: Mapping[str, tuple[str, ...]] = {}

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
        wanted = self.get(key)
        return not wanted or candidate in wanted

    def match(self, key: str, candidate: str) -> bool:
        """Whether the candidate equals one of the values, or a value matches any part of it as a regular expression
        (for names of containers)."""
        return self.exact(key, candidate) or _matcher(self.get(key))(candidate)

    def prefix(self, key: str, candidate: str) -> bool:
        """Whether the candidate starts with one of the values (for ids, and `event=health_status`)."""
        wanted = self.get(key)
        return not wanted or any(candidate.startswith(value) for value in wanted)

    def labels(self, key: str, labels: Mapping[str, str] | None) -> bool:
        """Whether the labels have all values, each `name` or `name=value`."""
        return all(_has_label(wanted, labels or {}) for wanted in self.get(key))

    def boolean(self, key: str, *, default: bool) -> bool:
        """Return a boolean value. Raises Rejected(INVALID) `invalid filter 'dangling=[x]'`."""
        wanted = self.get(key)
        if not wanted:
            return default
        truth = any(value in _TRUE for value in wanted)
        falsehood = any(value in _FALSE for value in wanted)
        if len(wanted) != 1 or truth == falsehood:
            raise self.invalid(key)
        return truth

    def invalid(self, key: str) -> Rejected:
        """Return the error for a key's values, for routes with their own rules."""
        return Rejected(Reason.INVALID, f"invalid filter '{key}=[{' '.join(self.get(key))}]'")


NO_FILTERS = Filters()


def parse(text: str) -> Filters:
    """Parse either form; "" means no filter. Raises Rejected(INVALID) `invalid filter`, also for too many values."""
    if not text:
        return NO_FILTERS
    try:
        raw = msgspec.json.decode(text, type=dict[str, dict[str, bool] | list[str] | None] | None)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise Rejected(Reason.INVALID, "invalid filter") from error
    filters = Filters({key: tuple(values or ()) for key, values in (raw or {}).items()})
    if sum(map(len, filters.values.values())) > VALUES_MAX:
        raise Rejected(Reason.INVALID, f"invalid filter: more than {VALUES_MAX} values")
    _matcher(filters.get("name"))  # refuses now, also if there is no object to match
    return filters


@lru_cache(maxsize=8)
def _matcher(values: tuple[str, ...]) -> Callable[[str], bool]:
    """Return whether any of the values matches a part of a text. Raises Rejected(INVALID) beyond the limits."""
    words = [value for value in values if _PLAIN.fullmatch(value)]
    texts = [value for value in values if not _PLAIN.fullmatch(value)]
    try:
        compiled = patterns.all_compiled(texts, skip_invalid=True).values()  # those match nothing, as in moby
    except regexp.PatternTooLargeError as error:
        raise Rejected(Reason.INVALID, f"invalid filter 'name': {error}") from error
    return lambda text: any(map(text.__contains__, words)) or any(pattern.search(text) for pattern in compiled)


def _has_label(wanted: str, labels: Mapping[str, str]) -> bool:
    name, has_value, value = wanted.partition("=")
    return name in labels and (not has_value or labels[name] == value)
