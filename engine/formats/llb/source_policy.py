"""Source policies: a client's rules that forbid sources of a build, or replace them, usually by pinned ones.

Of the rules that allow or deny a source, the last one counts. After a conversion all rules apply again.
Source: moby/buildkit sourcepolicy.
"""

import posixpath
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from engine.formats.llb.operations import Source
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.lib.gocompat.regexp_limits import SearchBudget, all_compiled
from engine.lib.rpc.messages import to_value
from engine.lib.rpc.proto import buildkit_pb2 as pb

ALLOW, DENY, CONVERT = range(3)
WILDCARD, EXACT, REGEX = range(3)
EQUAL, NOT_EQUAL, MATCHES = range(3)
CONVERSIONS_MAX = 20
LENGTH_MAX = 4096
POLICIES_MAX = 16
"""The most policies of one request."""
_GIT_URL = "git.fullurl"


class Constraint(msgspec.Struct, frozen=True, kw_only=True):
    """A condition for an attribute of a source."""

    key: str = ""
    value: str = ""
    condition: int = EQUAL


class Selector(msgspec.Struct, frozen=True, kw_only=True):
    """The sources to which a rule applies. `kind` says how `identifier` is matched."""

    identifier: str = ""
    kind: int = WILDCARD
    constraints: tuple[Constraint, ...] = ()


class PolicyRule(msgspec.Struct, frozen=True, kw_only=True):
    """What happens to the selected sources. For CONVERT, `update` has the new identifier and attributes."""

    action: int = ALLOW
    selector: Selector = Selector()
    update: Source = Source()


Policy = tuple[PolicyRule, ...]


class PolicyDeniedError(Rejected):
    """The client's policy has denied a source. `reasons` are its explanations for the user."""

    def __init__(self, message: str, reasons: tuple[str, ...]) -> None:
        super().__init__(Reason.FORBIDDEN, message)
        self.reasons = reasons


class NotAnImageError(Rejected):
    """A policy has converted an image to `source`, which has no configuration."""

    def __init__(self, reference: str, source: Source) -> None:
        kind = source.identifier.partition("://")[0]
        super().__init__(Reason.INVALID, f"a policy has converted the image {reference} to a source of the kind {kind}")
        self.source = source


def read_policies(policies: Sequence[pb.Policy]) -> tuple[Policy, ...]:
    """Convert the policies of a request.

    Raises:
        Rejected: A rule is incomplete or has an unknown action, or there are too many policies.
    """
    if len(policies) > POLICIES_MAX:
        raise Rejected(Reason.INVALID, f"more than {POLICIES_MAX} source policies")
    for rule in (rule for policy in policies for rule in policy.rules):
        if not rule.HasField("selector"):
            raise Rejected(Reason.INVALID, "invalid nil selector in policy")
        if rule.action not in (ALLOW, DENY, CONVERT):
            raise Rejected(Reason.INVALID, f"source policy: unknown type of action: {rule.action}")
        if rule.action == CONVERT and not rule.HasField("update"):
            raise Rejected(Reason.INVALID, "source policy: missing destination for convert rule")
    return tuple(tuple(to_value(rule, PolicyRule) for rule in policy.rules) for policy in policies)


def checked(source: Source, *policies: Policy) -> Source:
    """Return the source to use instead. Each of the policies must allow it.

    Raises:
        Rejected: FORBIDDEN if it is denied, INVALID for malformed rules.
    """
    try:
        expressions = _Expressions([rule for rules in policies for rule in rules])
        for _ in range(CONVERSIONS_MAX):
            source = _canonical(source)
            conversions = (_apply_rules(source, rules, expressions) for rules in policies)
            converted = next((conversion for conversion in conversions if conversion != source), None)
            if converted is None:
                return source
            source = converted
    except regexp.PatternError as error:
        raise Rejected(Reason.INVALID, f"source policy: {error}") from error
    raise Rejected(Reason.INVALID, "too many mutations on a single source")


def _canonical(source: Source) -> Source:
    """Spell a git source as it is fetched, so that neither its URL nor `..` in its folder can get it past a rule."""
    repository, _, fragment = source.identifier.partition("#")
    if not repository.startswith("git://"):
        return source
    if url := source.attributes.get(_GIT_URL):
        repository = _repository_of(url)
    reference, _, folder = fragment.partition(":")
    folder = posixpath.normpath(f"/{folder}").lstrip("/")
    fragment = f"{reference}:{folder}" if folder else reference
    return Source(identifier=f"{repository}#{fragment}".removesuffix("#"), attributes=source.attributes)


def _repository_of(url: str) -> str:
    """Return `git://host/path` for `scheme://user@host/path` or `user@host:path`."""
    _, has_scheme, rest = url.partition("://")
    address = regexp.sub(r"(?s)[?#].*", "", rest if has_scheme else url)
    authority, _, path = address.partition("/" if has_scheme else ":")
    host = authority.rpartition("@")[2]
    return f"git://{host}{posixpath.normpath('/' + path.lstrip('/'))}"


class _Expressions:
    """The regular expressions of a policy, within limits of size and time. Raises PatternError."""

    def __init__(self, rules: Sequence[PolicyRule]) -> None:
        selectors = [rule.selector for rule in rules]
        texts = [selector.identifier for selector in selectors if selector.kind == REGEX]
        constraints = (constraint for selector in selectors for constraint in selector.constraints)
        texts += [constraint.value for constraint in constraints if constraint.condition == MATCHES]
        self._patterns = all_compiled(texts)
        self._budget = SearchBudget()

    def search(self, expression: str, text: str) -> regexp.Match | None:
        self._budget.charge(self._patterns[expression], text)
        return self._patterns[expression].search(text)


def _apply_rules(source: Source, rules: Sequence[PolicyRule], expressions: _Expressions) -> Source:
    is_denied = False
    for rule in rules:
        if max(map(len, (source.identifier, rule.selector.identifier, rule.update.identifier))) > LENGTH_MAX:
            raise Rejected(Reason.INVALID, f"source policy: an identifier is longer than {LENGTH_MAX} characters")
        if not all(_satisfies(constraint, source, expressions) for constraint in rule.selector.constraints):
            continue
        match = _match(rule.selector, source.identifier, expressions)
        if match is not None and rule.action != CONVERT:
            is_denied = rule.action != ALLOW
        elif match is not None and (converted := _convert(source, rule.update, match)) != source:
            return converted
    if is_denied:
        raise Rejected(Reason.FORBIDDEN, f'source "{source.identifier}" denied by policy: source denied by policy')
    return source


class _Match(NamedTuple):
    """What the wildcards or the groups of an expression have matched, and the text around the match."""

    groups: tuple[str, ...] = ()
    before: str = ""
    after: str = ""


def _convert(source: Source, update: Source, match: _Match) -> Source:
    """`${1}` stands for what the first `*` or group has matched."""
    groups = dict(enumerate(match.groups, 1))
    matched = regexp.sub(r"\$\{?([0-9]{1,3})\}?", lambda number: groups.get(int(number[1]), ""), update.identifier)
    identifier = match.before + matched + match.after if matched else source.identifier
    attributes = dict(source.attributes)
    if identifier.partition("#")[0] != source.identifier.partition("#")[0]:
        attributes.pop(_GIT_URL, None)  # It leads to the former repository.
    return Source(identifier=identifier, attributes={**attributes, **update.attributes})


def _satisfies(constraint: Constraint, source: Source, expressions: _Expressions) -> bool:
    value = source.attributes.get(constraint.key, "")
    if constraint.condition == MATCHES:
        return expressions.search(constraint.value, value) is not None
    if constraint.condition not in (EQUAL, NOT_EQUAL):
        raise Rejected(Reason.INVALID, f"source policy: unknown attr condition: {constraint.condition}")
    return (value == constraint.value) == (constraint.condition == EQUAL)


def _match(selector: Selector, identifier: str, expressions: _Expressions) -> _Match | None:
    if selector.kind == REGEX:
        match = expressions.search(selector.identifier, identifier)
        if match is None:
            return None
        return _Match(match.groups(), identifier[: match.start()], identifier[match.end() :])
    if selector.kind not in (WILDCARD, EXACT):
        raise Rejected(Reason.INVALID, f"source policy: unknown match type: {selector.kind}")
    if selector.kind == EXACT or "*" not in selector.identifier:
        return _Match() if identifier == selector.identifier else None
    wildcards = _wildcard_matches(selector.identifier, identifier)
    return None if wildcards is None else _Match(wildcards)


def _wildcard_matches(pattern: str, identifier: str) -> tuple[str, ...] | None:
    """Return what each `*` matches, the earlier ones as little as possible; None if the pattern does not match."""
    prefix, *middle, suffix = pattern.split("*")
    if not identifier.startswith(prefix):
        return None
    matches = []
    rest = identifier.removeprefix(prefix)
    for literal in middle:
        end = rest.find(literal)
        if end < 0:
            return None
        matches.append(rest[:end])
        rest = rest[end + len(literal) :]
    return (*matches, rest.removesuffix(suffix)) if rest.endswith(suffix) else None
