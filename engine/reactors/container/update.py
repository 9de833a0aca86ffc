"""Updates running containers: applies new limits, and reports the outcome."""

from engine.aggregates.container import commands as c
from engine.aggregates.container.resource_rules import UPDATABLE, with_device_changes
from engine.aggregates.container.state import with_resources
from engine.aggregates.decider import Command
from engine.aggregates.values.container.config import Resources
from engine.drivers.interfaces.runtime import Runtime
from engine.eventlog.store import StateStore
from engine.formats.oci.resources import limits
from engine.lib.errors import DriverError
from engine.reactors.container import plan as effects
from engine.reactors.container.devices import ContainerDevices
from engine.reactors.container.networking.sandbox import ContainerNetwork

NAME = "lifecycle"


class UpdateHandler:
    """Performs the `Update` effect."""

    def __init__(
        self, store: StateStore, runtime: Runtime, devices: ContainerDevices, network: ContainerNetwork
    ) -> None:
        self._store = store
        self._runtime = runtime
        self._devices = devices
        self._network = network

    async def update(self, effect: effects.Update, correlation: str) -> None:
        """Apply a `docker update` to a running container, and record the result.

        Unchanged limits are set again too, because the memory and swap limits depend on each other. Per-device limits
        are set only if the update names them. An update can instead replace the container's egress allow-list.
        """
        state = self._store.container(effect.container_id)
        if state.updating is None or state.updates != effect.number:
            return
        if state.updating.egress:
            await self._revise_egress(effect, state.updating.egress, correlation)
            return
        host = with_resources(state.host, state.updating.resources)
        merged = Resources(**{name: getattr(host, name) for name in UPDATABLE})
        merged = with_device_changes(merged, state.host, state.updating.resources)
        report: Command = c.ReportUpdated(container_id=effect.container_id, update=effect.number)
        try:
            numbers = await self._devices.numbers(merged)
            await self._runtime.update(effect.container_id, limits(merged, numbers))
        except DriverError as error:
            report = c.ReportUpdateFailed(container_id=effect.container_id, update=effect.number, error=error.message)
        await self._store.report(NAME, correlation, report)

    async def _revise_egress(self, effect: effects.Update, entries: str, correlation: str) -> None:
        """Apply a new list. After an error the effect is repeated, because a part of it may be in effect already."""
        network = self._network
        async with network.lock(effect.container_id):  # A join writes the rules with the list that is in the log.
            state = self._store.container(effect.container_id)
            if state.alive and state.run == effect.run:
                await network.egress.revise(state, entries, network.names)
            report = c.ReportUpdated(container_id=effect.container_id, update=effect.number)
            await self._store.report(NAME, correlation, report)
