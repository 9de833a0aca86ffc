"""Groups the services of a project into the parts that `docker upgrade` updates or leaves out together. Pure."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from engine.aggregates.values.volume.folders import Data, is_within


def parts_of(
    needs: Mapping[str, Collection[str]], mounts: Mapping[str, Collection[Data]], covered: Collection[Data]
) -> list[tuple[str, ...]]:
    """Return the sorted groups ("parts") of services that are connected by dependencies or by shared data.

    Mounting a parent of a folder in `covered` does not count as sharing that folder. Otherwise a monitoring service
    that mounts `/` would merge all parts into one.

    Args:
        needs: The direct dependencies of every service. A dependency that is not itself a key is ignored.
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
