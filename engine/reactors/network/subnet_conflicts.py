"""Finds networks that are cut off, because the host routes their subnet to another interface."""

from collections.abc import Iterable

from engine.aggregates.network.network import NetworkState
from engine.aggregates.values.condition import Condition
from engine.drivers.interfaces.network import NetworkReader
from engine.reactors.network.joins import spec_of


async def subnet_conflicts(driver: NetworkReader, networks: Iterable[NetworkState]) -> list[Condition]:
    """Return a problem report for each bridge network that is cut off because the host routes its subnet elsewhere."""
    specs = [spec_of(state) for state in networks]
    rivals = await driver.rival_interfaces(specs) if specs else {}
    return [
        Condition(
            kind="subnet",
            subject=spec.name,
            cause=f"network {spec.name} is cut off, because the host routes its subnet to {rivals[spec.network_id]}",
            remedy="Give the network another subnet. If the interface is an unused bridge that another container "
            "engine has left behind, you can delete that instead.",
        )
        for spec in specs
        if spec.network_id in rivals
    ]


async def subnet_warnings(driver: NetworkReader, networks: Iterable[NetworkState | None]) -> list[str]:
    """Return a warning for each user-defined bridge network whose subnet the host routes to another interface."""
    user_defined = (state for state in networks if state and state.settings.name not in ("bridge", "host", "none"))
    return [f"{conflict.cause}. {conflict.remedy}" for conflict in await subnet_conflicts(driver, user_defined)]
