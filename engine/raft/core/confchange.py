"""Changes of membership: one voter at a time. Pure.

If two configurations differ in one voter, any two of their majorities share a member, so joint consensus is not needed.
Managers join, leave, are promoted and demoted one by one.
"""

from collections.abc import Iterable

from engine.raft.core.messages import NOBODY, Change, ChangeKind, Configuration


class InvalidChangeError(ValueError):
    """The change is impossible in this configuration."""


def changed(configuration: Configuration, changes: Iterable[Change]) -> Configuration:
    """Return the configuration after all changes, in order.

    Raises:
        InvalidChangeError: No voter would be left, or more than one would be added or removed.
    """
    voters = set(configuration.voters)
    learners = set(configuration.learners)
    for change in changes:
        if change.peer == NOBODY:
            continue
        voters.discard(change.peer)
        learners.discard(change.peer)
        if change.kind is ChangeKind.ADD_VOTER:
            voters.add(change.peer)
        elif change.kind is ChangeKind.ADD_LEARNER:
            learners.add(change.peer)
    if not voters:
        raise InvalidChangeError("removed all voters")
    if len(voters.symmetric_difference(configuration.voters)) > 1:
        raise InvalidChangeError("more than one voter changed without entering joint config")
    return Configuration(tuple(sorted(voters)), tuple(sorted(learners)))
