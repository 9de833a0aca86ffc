"""States and commands of networks."""

from typing import Any

from engine.aggregates.network.network import (
    AllocateEndpoint,
    CreateNetwork,
    NetworkSettings,
    RemoveNetwork,
    ReportNetworkFailed,
    ReportNetworkReady,
    ReportNetworkRemoved,
)
from engine.aggregates.values.network.subnet import Pool

ID, ONE, OTHER = "d1" * 32, "4f5e" * 16, "77aa" * 16
V4 = Pool(subnet="172.18.0.0/29", gateway="172.18.0.1")


def create(*pools: Pool, driver: str = "bridge", predefined: bool = False, **settings: Any) -> CreateNetwork:
    named = NetworkSettings(name="back", driver=driver, pools=pools or (V4,), **settings)
    return CreateNetwork(network_id=ID, at=1, settings=named, predefined=predefined)


def allocate(owner: str = ONE, **fields: Any) -> AllocateEndpoint:
    return AllocateEndpoint(network_id=ID, endpoint_id="e1" * 32, container_id=owner, seed=b"\1\2\3\4\5\6", **fields)


CREATE, READY, FAILED = create(), ReportNetworkReady(network_id=ID), ReportNetworkFailed(network_id=ID, error="EPERM")
REMOVE, REMOVED = RemoveNetwork(network_id=ID, at=2), ReportNetworkRemoved(network_id=ID)
