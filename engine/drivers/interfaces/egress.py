"""The interface to allow-lists for outgoing traffic."""

from collections.abc import Sequence
from typing import Protocol

from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.network.egress import Address, Attempt, EgressPolicy
from engine.drivers.interfaces.network import Join


class Guard(Protocol):
    """Applies a list to the connections that the engine itself makes for a build."""

    async def admit(self, host: str, port: int, *, is_proxied: bool) -> tuple[str, ...]:
        """Return the addresses to connect to. The caller must not look the name up again.

        Args:
            host: A name, or an IP address without brackets.
            port: The TCP port.
            is_proxied: A proxy makes the connection. A name is then not looked up, and the result is empty.

        Raises:
            DriverError: FORBIDDEN if the list does not allow the destination, UNAVAILABLE if the name is not found.
        """
        ...


class EgressFilter(Protocol):
    """Limits where containers and build steps can connect to, and which names the resolver answers for them."""

    async def restrict(self, container_id: ContainerID, policy: EgressPolicy, joins: Sequence[Join]) -> None:
        """Apply a policy to further endpoints on bridge networks. Idempotent.

        Call it before `Sandboxes.join` and `Resolver.serve`, and again after a restart of the engine. The policy holds
        without an engine.

        Raises:
            DriverError: The kernel cannot enforce it.
        """
        ...

    async def revise(self, container_id: ContainerID, policy: EgressPolicy) -> None:
        """Replace the policy of a restricted container in one step. Idempotent. Raises DriverError.

        Addresses stay open only if the new policy has a name that has resolved to them. If the former policy has
        recorded, the counts of destinations begin anew. The resolver learns the policy at the next `Resolver.serve`.
        """
        ...

    async def leave(self, container_id: ContainerID, joins: Sequence[Join]) -> None:
        """Forget endpoints that were removed from a running container. Idempotent."""
        ...

    async def attempts(self, container_id: ContainerID, policy: EgressPolicy) -> tuple[Attempt, ...]:
        """Return what was refused or recorded since the first `restrict`, also under an earlier engine."""
        ...

    async def release(self, container_id: ContainerID) -> None:
        """Remove the rules and counts of a container that has ended. Idempotent."""
        ...

    async def resolve(self, name: str) -> tuple[Address, ...]:
        """Return the addresses of a name, as the host resolves it; none if the look-up fails."""
        ...

    async def is_remote(self, address: Address) -> bool:
        """Whether the host routes an address to one other machine. Its own, broadcast and multicast are not remote."""
        ...

    async def is_public(self, address: Address) -> bool:
        """Whether an address is globally reachable, and in none of the networks to which the host is attached."""
        ...
