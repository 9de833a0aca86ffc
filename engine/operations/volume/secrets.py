"""Encrypts the secret options of new volumes, such as passwords, before the volumes are recorded in the event log.

Each such volume has a key of its own, which is erased after the volume's removal (reactors/key_erasure.py). The key is
stored under a random id, not under the volume's name, because a new volume can take the name before the old key is
erased.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.catalog import VOLUME
from engine.aggregates.values.volume.secrets import VolumeSecrets, masked
from engine.aggregates.volume import CreateVolume
from engine.eventlog.store import StateStore


@asynccontextmanager
async def with_encrypted_options(
    store: StateStore, commands: Iterable[CreateVolume]
) -> AsyncIterator[list[CreateVolume]]:
    """Yield the commands with their secret options encrypted, for the caller to execute in the block.

    Afterwards, the new keys that no volume uses are erased, for example because the commit failed.

    Raises:
        DriverError: A key cannot be stored.
    """
    encrypted_commands: list[CreateVolume] = []
    try:
        for command in commands:
            encrypted_commands.append(await _encrypted(store, command))
        yield encrypted_commands
    finally:
        unused = [
            command.secrets.owner
            for command in encrypted_commands
            if command.secrets and command.secrets != store.log.newest(VOLUME, command.name).secrets
        ]
        if unused:
            with trio.CancelScope(shield=True):
                await store.vault.erase(*unused)


async def _encrypted(store: StateStore, command: CreateVolume) -> CreateVolume:
    mount_options = None if command.mount_options is None else masked(command.mount_options)
    public = replace(command, options=masked(command.options), mount_options=mount_options)
    if public == command:
        return command
    secrets = msgspec.json.encode(VolumeSecrets(command.options, command.mount_options))
    return replace(public, secrets=await store.vault.encrypt(VOLUME.stream(store.entropy.hex_id()), secrets))
