"""The rules of the built-in authorization, as in daemon.json, and their decision. Pure.

See docs/guides/access.md.
"""

from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase  # noqa: TID251 - the administrator's patterns, on the engine's own names

import msgspec

ANYBODY = "*"


class Rule(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An entry of `authorization-rules`: the clients that it applies to, and what they may do.

    Attributes:
        name: Shown in denials; by default the rule's number.
        users: Names or ids of users on a unix socket. Here and in the next two, `*` matches any.
        groups: Names or ids of their groups.
        certificates: Common names of TLS clients.
        containers: Shell patterns of the names of containers that use a unix socket.
        anonymous: Whether it applies to TCP clients without a certificate.
        allow: Shell patterns of actions, such as `container.*`.
        deny: Shell patterns of actions to refuse. They take precedence over `allow`.
    """

    name: str = ""
    users: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()
    certificates: tuple[str, ...] = ()
    containers: tuple[str, ...] = ()
    anonymous: bool = False
    allow: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if not (self.users or self.groups or self.certificates or self.containers or self.anonymous):
            raise ValueError("a rule needs users, groups, certificates, containers or anonymous")
        if not (self.allow or self.deny):
            raise ValueError("a rule needs allow or deny")


class Client(msgspec.Struct, frozen=True, kw_only=True):
    """All names under which a rule can know a client. It has none if it is anonymous."""

    users: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()
    certificates: tuple[str, ...] = ()
    container: str | None = None
    """The name of its container, "" if that has none. Such a client has no other names."""


def read(source: object) -> tuple[Rule, ...]:
    """Convert the value from daemon.json. Raises msgspec.ValidationError."""
    return msgspec.convert(source, tuple[Rule, ...])


def denial(rules: Sequence[Rule], client: Client, action: str) -> str:
    """Return why an action is denied, or "" if it is allowed.

    The first rule that names the client and the action decides, with `deny` before `allow`. Without such a rule, the
    action is denied.
    """
    for number, rule in enumerate(rules, 1):
        if _applies(rule, client):
            if _matches(rule.deny, action):
                return f"rule {rule.name or number} denies {action}"
            if _matches(rule.allow, action):
                return ""
    return f"no rule allows {action}"


def allows(rule: Rule, action: str) -> bool:
    """Return whether a rule allows an action to the clients that it names."""
    return _matches(rule.allow, action) and not _matches(rule.deny, action)


def names_containers(rules: Sequence[Rule] | None) -> bool:
    """Return whether any rule is for containers. If so, a container is a client of its own, whatever its users are."""
    return any(rule.containers for rule in rules or ())


def unmatched_patterns(rules: Iterable[Rule], actions: Sequence[str]) -> list[str]:
    """Return the patterns that match no action. A misspelled `deny` would allow what it is meant to deny."""
    patterns = (pattern for rule in rules for pattern in (*rule.allow, *rule.deny))
    return [pattern for pattern in patterns if not any(fnmatchcase(action, pattern) for action in actions)]


def _applies(rule: Rule, client: Client) -> bool:
    if client == Client():
        return rule.anonymous
    if client.container is not None:
        return _matches(rule.containers, client.container)
    pairs = ((rule.users, client.users), (rule.groups, client.groups), (rule.certificates, client.certificates))
    return any(name in listed or ANYBODY in listed for listed, names in pairs for name in names)


def _matches(patterns: Iterable[str], name: str) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)
