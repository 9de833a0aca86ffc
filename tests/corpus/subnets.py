"""Says why the two daemons may have given a case different subnets, in words that a pattern can name."""

import re
from collections.abc import Collection
from ipaddress import ip_network

POOL = [f"172.{number}.0.0/16" for number in range(18, 32)]
"""The automatic subnets between that of the default bridge and 192.168.0.0/16, in the order of their use."""
_HOST_PREFIX = re.compile(r"^fd\w\w:\w+:\w+:(?=.*/64$)")
"""The beginning of an automatic IPv6 subnet, which follows from the daemon's random id."""


def explained_subnets(
    docker: Collection[str], ishmael: Collection[str], *, chosen: Collection[str], chosen_earlier: Collection[str]
) -> tuple[dict[int, str], dict[int, str]]:
    """Return the subnets that only dockerd has, and those that only the engine has, each numbered from 0.

    An automatic subnet of dockerd that overlaps one of `chosen_earlier` gets the words `was chosen earlier`. One of the
    engine gets `is the next` if all before it in the pool are in use or overlap one of `chosen_earlier`.

    Args:
        docker: The subnets of the case's networks with dockerd.
        ishmael: Those with the engine.
        chosen: Those that the case has asked for.
        chosen_earlier: Those that earlier cases have asked for, which undo keeps.
    """
    docker, ishmael = (
        [subnet if subnet in chosen else _HOST_PREFIX.sub("fd00:0:0:", subnet) for subnet in subnets]
        for subnets in (docker, ishmael)
    )

    def of_dockerd(subnet: str) -> str:
        is_kept = subnet in POOL and subnet not in chosen and _overlaps(subnet, chosen_earlier)
        return f"{subnet} was chosen earlier" if is_kept else subnet

    def of_engine(subnet: str) -> str:
        passable = [*ishmael, *chosen_earlier]
        is_next = subnet in POOL and all(_overlaps(before, passable) for before in POOL[: POOL.index(subnet)])
        return f"{subnet} is the next" if is_next else subnet

    return (
        dict(enumerate(of_dockerd(subnet) for subnet in sorted(docker) if subnet not in ishmael)),
        dict(enumerate(of_engine(subnet) for subnet in sorted(ishmael) if subnet not in docker)),
    )


def _overlaps(subnet: str, others: Collection[str]) -> bool:
    return any(ip_network(subnet).overlaps(ip_network(other)) for other in others)
