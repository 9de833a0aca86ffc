"""The rules between the objects of a swarm, as the leader checks them in the order of the log.

The manager that gets a request has checked it on its own views, but another one may have accepted a conflicting request
at the same moment.
"""

from collections.abc import Callable

from engine.aggregates.decider import Command, Event
from engine.aggregates.swarm.cluster import DropManager
from engine.aggregates.swarm.config import RemoveConfig
from engine.aggregates.swarm.network import CreateSwarmNetwork, RemoveSwarmNetwork
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.swarm.secret import RemoveSecret
from engine.aggregates.swarm.service import CreateService, RollBackService, UpdateService
from engine.aggregates.swarm.task_file import UpdateFile
from engine.aggregates.swarm.volume import CreateClusterVolume
from engine.aggregates.values.network.drivers import DEFAULT_IPAM
from engine.aggregates.values.network.subnet import claim_subnet
from engine.aggregates.values.swarm.cluster import OLDEST_PROTOCOL, NodeID, Role, refused
from engine.planning.swarm.networks import check_one_ingress, remove_swarm_network
from engine.planning.swarm.references import resolved_spec
from engine.planning.swarm.volume_requests import resolved_secrets
from engine.projections.swarm.views import SwarmViews

QUORUM_LOST = "can't remove member from the raft: this would result in a loss of quorum"
_CONCERNED = (
    CreateService, UpdateService, RollBackService, RemoveSecret, RemoveConfig, CreateSwarmNetwork, RemoveSwarmNetwork,
    CreateClusterVolume, DropManager, UpdateFile,
)  # fmt: skip


def _require_current(is_current: object) -> None:
    if not is_current:
        raise refused("Unknown", "update out of sequence")


class SwarmRules:
    """Implements `engine.raft.cluster_log.Rules`.

    Args:
        can_vote: Returns whether a manager counts for the majority.
    """

    def __init__(self, views: SwarmViews, can_vote: Callable[[NodeState], bool]) -> None:
        self._views = views
        self._can_vote = can_vote

    def concern(self, command: Command) -> bool:
        return isinstance(command, _CONCERNED)

    def check(self, command: Command) -> None:
        """Check a command against the rules between streams.

        A command for an object that is gone passes, because its decider refuses it.
        """
        views = self._views
        match command:
            case CreateService() | UpdateService():
                resolved_spec(views, command.revision.spec, command.service_id)
                for reference in command.revision.spec.container.references:
                    file = views.file(reference.id)
                    _require_current(file and command.revision.editions.get(file.id, 0) in file.editions)
            case UpdateFile() if command.value is not None:
                _require_current(set(views.used_editions(command.id)) <= set(command.used))
            case RollBackService() if (service := views.services.get(command.service_id)) and service.previous:
                resolved_spec(views, service.revisions[service.previous].spec, service.id)
            case RemoveSecret() if secret := views.secrets.get(command.id):
                views.check_unreferenced("secret", secret.id, secret.name)
            case RemoveConfig() if config := views.configs.get(command.id):
                views.check_unreferenced("config", config.id, config.name)
            case CreateSwarmNetwork():
                self._check_network(command)
            case RemoveSwarmNetwork(error="") if network := views.networks.get(command.network_id):
                remove_swarm_network(views, network)
            case CreateClusterVolume():
                resolved_secrets(views, command.settings.spec.secrets)
            case DropManager():
                self.check_demotion(command.node_id)

    def check_event(self, event: Event) -> None:
        if event.PROTOCOL > OLDEST_PROTOCOL:
            self._views.require_protocol(event.PROTOCOL, f"the event {event.NAME}")

    def check_demotion(self, node_id: NodeID) -> None:
        """Raise Rejected if too few of the remaining managers can be reached."""
        others = [node for node in self._views.nodes if node.peer and node.id != node_id]
        staying = [node for node in others if node.spec.role is Role.MANAGER]
        for managers in (others, staying):
            if managers and sum(map(self._can_vote, managers)) <= len(managers) // 2:
                raise refused("FailedPrecondition", QUORUM_LOST)

    def _check_network(self, command: CreateSwarmNetwork) -> None:
        settings = command.settings
        if settings.ingress:
            check_one_ingress(self._views)
        if command.vni and settings.ipam_driver == DEFAULT_IPAM:
            taken = [pool.subnet for network in self._views.networks for pool in network.pools]
            for pool in settings.pools:
                claim_subnet(pool.subnet, taken)
