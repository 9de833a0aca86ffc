"""Groups the services of a project into the parts that `docker upgrade` updates or leaves out together. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from engine.aggregates.values.volume.folders import Data, is_within


def parts_of(
    needs: Mapping[str, Collection[str]], mounts: Mapping[str, Collection[Data]], covered: Collection[Data]
) -> list[tuple[str, ...]]:
    """Return the groups of services that dependencies or shared data connect, sorted.

    A folder above a covered one connects nothing. Otherwise a monitor that mounts `/` would join all parts.

    Args:
        needs: The direct dependencies of every service. One that is no key is ignored.
        mounts: The volumes and folders of the services.
        covered: The data that gets snapshots.
    """
    links: defaultdict[str | Data, set[str]] = defaultdict(set)
    for service, dependencies in needs.items():
        for dependency in (service, *filter(needs.__contains__, dependencies)):
            links[dependency].add(service)
        for shared in covered:
            if any(is_within(data, shared) for data in mounts.get(service, ())):
                links[shared].add(service)
    part_of = {service: frozenset([service]) for service in needs}
    for services in links.values():
        joined = frozenset[str]().union(*{part_of[service] for service in services})
        part_of |= dict.fromkeys(joined, joined)
    return sorted(tuple(sorted(part)) for part in set(part_of.values()))


def with_dependents(services: Iterable[str], needs: Mapping[str, Collection[str]]) -> set[str]:
    """Return these services, and all that depend on one of them, directly or not."""
    found = set(services)
    while added := {name for name, needed in needs.items() if name not in found and not found.isdisjoint(needed)}:
        found |= added
    return found
