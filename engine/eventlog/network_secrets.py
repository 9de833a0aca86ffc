"""Encrypts the secret options of networks and endpoints before they enter a node's log."""

import msgspec
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER, NETWORK
from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.network.secrets import masked
from engine.eventlog.vault import Vault
from engine.lib.entropy import Entropy


async def encrypt_settings(vault: Vault, entropy: Entropy, settings: NetworkSettings) -> NetworkSettings:
    """Encrypt a new network's options with a key of its own, which is erased with the network.

    The key's owner is random, because a node's copy of a swarm's network can return with the same id before that.

    Raises:
        DriverError: The key cannot be stored.
    """
    public, secrets = settings.split_secrets()
    if not secrets:
        return settings
    return replace(public, secrets=await vault.encrypt(NETWORK.stream(entropy.hex_id()), secrets))


async def encrypt_attachment(vault: Vault, container_id: str, attachment: NetworkAttachment) -> NetworkAttachment:
    """Encrypt an endpoint's options with its container's key.

    Raises:
        DriverError: The key cannot be stored.
    """
    options = attachment.config.driver_opts or {}
    if masked(options) == options:
        return attachment
    secrets = await vault.encrypt(CONTAINER.stream(container_id), msgspec.json.encode(options))
    return replace(attachment, config=replace(attachment.config, driver_opts=masked(options)), secrets=secrets)
