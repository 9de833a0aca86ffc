"""Lists the deciders of all aggregates that an engine stores in its own event log.

A decider holds the rules of one kind of object, such as containers. swarm_catalog.py lists the deciders for the
replicated log of a swarm.

Callers also pass a decider to say which type of state they want: `state(CONTAINER, id)` returns a `ContainerState`.
"""

from typing import Any

from engine.aggregates import backup, kept, legacy_deployments, plugin, snapshot, timer, upgrade, volume
from engine.aggregates.builder import build, cache
from engine.aggregates.container import decide as container
from engine.aggregates.container import exec as exec_
from engine.aggregates.decider import Decider
from engine.aggregates.image import content, image, manifest, transfer
from engine.aggregates.image import name as image_name
from engine.aggregates.network import grants, network, ports
from engine.aggregates.swarm import cluster, config, membership, node, secret
from engine.aggregates.system import (
    conditions,
    cursor,
    daemon,
    disk,
    drift,
    id_ranges,
    imports,
    log_format,
    names,
    prune,
    refusal,
    segment,
)

BACKUP = backup.DECIDER
BUILD = build.DECIDER
BUILD_CACHE = cache.DECIDER
CLUSTER = cluster.DECIDER
CONFIG = config.DECIDER
CONTAINER = container.DECIDER
CONTENT = content.DECIDER
CURSOR = cursor.DECIDER
DAEMON = daemon.DECIDER
CONDITIONS = conditions.DECIDER
DISK = disk.DECIDER
DRIFT = drift.DECIDER
EXEC = exec_.DECIDER
GRANTS = grants.DECIDER
ID_RANGES = id_ranges.DECIDER
IMAGE = image.DECIDER
IMAGE_NAME = image_name.DECIDER
IMPORT = imports.DECIDER
KEPT = kept.DECIDER
LEGACY_DEPLOYMENTS = legacy_deployments.DECIDER
LOG_FORMAT = log_format.DECIDER
MANIFEST = manifest.DECIDER
MEMBERSHIP = membership.DECIDER
NAME = names.DECIDER
NETWORK = network.DECIDER
NODE = node.DECIDER
PLUGIN = plugin.DECIDER
PORTS = ports.DECIDER
PRUNE = prune.DECIDER
REFUSAL = refusal.DECIDER
SECRET = secret.DECIDER
SEGMENT = segment.DECIDER
SNAPSHOT = snapshot.DECIDER
TIMER = timer.DECIDER
TRANSFER = transfer.DECIDER
UPGRADE = upgrade.DECIDER
VOLUME = volume.DECIDER

ALL_DECIDERS: tuple[Decider[Any], ...] = (
    BACKUP,
    BUILD,
    BUILD_CACHE,
    CONTAINER,
    CONTENT,
    CURSOR,
    DAEMON,
    DISK,
    DRIFT,
    CONDITIONS,
    EXEC,
    GRANTS,
    ID_RANGES,
    IMAGE,
    IMAGE_NAME,
    IMPORT,
    KEPT,
    LEGACY_DEPLOYMENTS,
    LOG_FORMAT,
    MANIFEST,
    MEMBERSHIP,
    NAME,
    NETWORK,
    PLUGIN,
    PORTS,
    PRUNE,
    REFUSAL,
    SEGMENT,
    SNAPSHOT,
    TIMER,
    TRANSFER,
    UPGRADE,
    VOLUME,
)
