"""Groups the services of a project into the parts that `docker upgrade` updates or leaves out together. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping

from engine.aggregates.values.volume.folders import Data, Volume, is_within


def parts_of(
    needs: Mapping[str, Collection[str]], mounts: Mapping[str, Collection[Data]], marked: Collection[Data]
) -> list[tuple[str, ...]]:
    """Return the groups of services that dependencies, shared volumes or shared marked folders connect, sorted.

    A folder above a marked one connects nothing. Otherwise a monitor that mounts `/` would join all parts.

    Args:
        needs: The direct dependencies of every service. One that is no key is ignored.
        mounts: The volumes and folders of the services.
        marked: The data that gets snapshots.
    """
    links: defaultdict[str | Data, set[str]] = defaultdict(set)
    for service, dependencies in needs.items():
        for dependency in (service, *filter(needs.__contains__, dependencies)):
            links[dependency].add(service)
        for data in mounts.get(service, ()):
            for shared in [data] if isinstance(data, Volume) else (each for each in marked if is_within(data, each)):
                links[shared].add(service)
    part_of = {service: frozenset([service]) for service in needs}
    for services in links.values():
        joined = frozenset[str]().union(*{part_of[service] for service in services})
        part_of |= dict.fromkeys(joined, joined)
    return sorted(tuple(sorted(part)) for part in set(part_of.values()))
