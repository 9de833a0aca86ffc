"""Lists the deciders for the replicated event log of a swarm.

A decider holds the rules of one kind of object, such as services. An engine without a swarm does not load this module.
"""

from typing import Any

from engine.aggregates.catalog import ALL_DECIDERS, CLUSTER, CONFIG, GRANTS, NAME, NODE, SECRET
from engine.aggregates.decider import Decider
from engine.aggregates.swarm import network, service, task, volume, volume_home

CLUSTER_VOLUME = volume.DECIDER
SERVICE = service.DECIDER
SWARM_NETWORK = network.DECIDER
TASK = task.DECIDER

SWARM_DECIDERS: tuple[Decider[Any], ...] = (
    CLUSTER,
    CLUSTER_VOLUME,
    CONFIG,
    GRANTS,
    NAME,
    NODE,
    SECRET,
    SERVICE,
    SWARM_NETWORK,
    TASK,
    volume_home.DECIDER,
)

EVERY_DECIDER: tuple[Decider[Any], ...] = tuple(dict.fromkeys((*ALL_DECIDERS, *SWARM_DECIDERS)))
"""The deciders of both logs, each once."""
