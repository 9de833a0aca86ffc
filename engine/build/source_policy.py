"""Source policies: a client's rules that forbid sources of a build, or replace them, usually by pinned ones.

Of the rules that allow or deny a source, the last one counts. After a conversion all rules apply again. Regular
expressions are not supported. Source: moby/buildkit sourcepolicy.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from engine.aggregates.decider import Reason, Rejected
from engine.aggregates.values import regexp
from engine.build.operations import Source

ALLOW, DENY, CONVERT = range(3)
WILDCARD, EXACT = range(2)
EQUAL, NOT_EQUAL = range(2)
CONVERSIONS_MAX = 20
LENGTH_MAX = 4096


class Constraint(msgspec.Struct, frozen=True, kw_only=True):
    """A condition for an attribute of a source."""

    key: str = ""
    value: str = ""
    condition: int = EQUAL


class Selector(msgspec.Struct, frozen=True, kw_only=True):
    """The sources to which a rule applies. kind: how `identifier` is matched."""

    identifier: str = ""
    kind: int = WILDCARD
    constraints: tuple[Constraint, ...] = ()


class PolicyRule(msgspec.Struct, frozen=True, kw_only=True):
    """What happens to the selected sources. update: for CONVERT, the new identifier and attributes."""

    action: int = ALLOW
    selector: Selector = Selector()
    update: Source = Source()


def checked(source: Source, rules: Sequence[PolicyRule]) -> Source:
    """Return the source to use instead. Raises Rejected: FORBIDDEN if it is denied, INVALID, NOT_IMPLEMENTED."""
    for _ in range(CONVERSIONS_MAX):
        converted = _applied(source, rules)
        if converted == source:
            return source
        source = converted
    raise Rejected(Reason.INVALID, "too many mutations on a single source")


def _applied(source: Source, rules: Sequence[PolicyRule]) -> Source:
    is_denied = False
    for rule in rules:
        if max(map(len, (source.identifier, rule.selector.identifier, rule.update.identifier))) > LENGTH_MAX:
            raise Rejected(Reason.INVALID, f"source policy: an identifier is longer than {LENGTH_MAX} characters")
        match = _match(rule.selector, source)
        if match is not None and rule.action != CONVERT:
            is_denied = rule.action != ALLOW
        elif match is not None and (converted := _converted(source, rule.update, match)) != source:
            return converted
    if is_denied:
        raise Rejected(Reason.FORBIDDEN, f'source "{source.identifier}" denied by policy: source denied by policy')
    return source


def _converted(source: Source, update: Source, wildcards: Sequence[str]) -> Source:
    """`${1}` stands for what the first `*` has matched."""
    groups = dict(enumerate(wildcards, 1))
    identifier = regexp.sub(r"\$\{?([0-9]{1,3})\}?", lambda number: groups.get(int(number[1]), ""), update.identifier)
    return Source(identifier=identifier or source.identifier, attributes={**source.attributes, **update.attributes})


def _match(selector: Selector, source: Source) -> tuple[str, ...] | None:
    """Return what the selector's wildcards match; None if it does not select the source."""
    conditions = {one.condition for one in selector.constraints}
    if selector.kind not in (WILDCARD, EXACT) or conditions - {EQUAL, NOT_EQUAL}:
        raise Rejected(Reason.NOT_IMPLEMENTED, "regular expressions in source policies are not supported")
    if any(
        (source.attributes.get(one.key, "") == one.value) != (one.condition == EQUAL) for one in selector.constraints
    ):
        return None
    if selector.kind == EXACT or "*" not in selector.identifier:
        return () if source.identifier == selector.identifier else None
    return _wildcard_matches(selector.identifier, source.identifier)


def _wildcard_matches(pattern: str, identifier: str) -> tuple[str, ...] | None:
    """Return what each `*` matches, the earlier ones as little as possible; None if the pattern does not match."""
    prefix, *middle, suffix = pattern.split("*")
    if not identifier.startswith(prefix):
        return None
    matches, rest = [], identifier.removeprefix(prefix)
    for literal in middle:
        end = rest.find(literal)
        if end < 0:
            return None
        matches.append(rest[:end])
        rest = rest[end + len(literal) :]
    return (*matches, rest.removesuffix(suffix)) if rest.endswith(suffix) else None
