"""Encrypted values can be read with their key, and not after it was erased. The key is never in the log."""

import os
from pathlib import Path

import msgspec
import pytest
import trio

from engine.aggregates.values.encrypted import EncryptedValue
from engine.eventlog.vault import Vault
from engine.lib.entropy import SystemEntropy
from engine.lib.errors import DriverError, ErrorKind

OWNER = "container:4f5e"


def vault(tmp_path: Path) -> Vault:
    return Vault(tmp_path / "keys.db", SystemEntropy())


async def test_an_encrypted_value_is_decrypted_also_after_a_restart(tmp_path: Path) -> None:
    async with vault(tmp_path).running() as keys:
        encrypted = await keys.encrypt(OWNER, b"PASSWORD=hunter2")
        assert b"hunter2" not in encrypted.box
        assert keys.decrypt(encrypted) == b"PASSWORD=hunter2"
        again = await keys.encrypt(OWNER, b"PASSWORD=hunter2")
        assert again.box != encrypted.box
    async with vault(tmp_path).running() as keys:
        assert keys.decrypt(encrypted) == b"PASSWORD=hunter2"


async def test_erasing_a_key_erases_its_values_and_no_others_and_leaves_no_key_in_any_file(tmp_path: Path) -> None:
    async with vault(tmp_path).running() as keys:
        encrypted = await keys.encrypt(OWNER, b"one")
        other = await keys.encrypt("container:77", b"two")
        key = keys._keys[OWNER]
        assert any(key in path.read_bytes() for path in tmp_path.iterdir())
        await keys.erase(OWNER)
        await keys.erase(OWNER)
        with pytest.raises(DriverError) as caught:
            keys.decrypt(encrypted)
        assert caught.value.kind is ErrorKind.NOT_FOUND
        assert keys.decrypt(other) == b"two"
        assert not any(key in path.read_bytes() for path in tmp_path.iterdir())
        fresh = await keys.encrypt(OWNER, b"three")
        assert keys.decrypt(fresh) == b"three"
        with pytest.raises(DriverError):
            keys.decrypt(encrypted)
    async with vault(tmp_path).running() as keys:
        with pytest.raises(DriverError):
            keys.decrypt(encrypted)


async def test_a_value_cannot_be_decrypted_by_another_owner_or_after_a_byte_changed(tmp_path: Path) -> None:
    async with vault(tmp_path).running() as keys:
        encrypted = await keys.encrypt(OWNER, b"one")
        other = await keys.encrypt("container:77", b"two")
        for box in (other.box, encrypted.box[:-1] + bytes([encrypted.box[-1] ^ 1]), b"", b"short"):
            with pytest.raises(DriverError):
                keys.decrypt(EncryptedValue(owner=OWNER, box=box))
        with pytest.raises(DriverError):
            keys.decrypt(msgspec.structs.replace(encrypted, owner="container:77"))


async def test_concurrent_encryptions_share_a_write(tmp_path: Path) -> None:
    async with vault(tmp_path).running() as keys:
        writes = 0
        save = keys._save_new_keys

        async def counted() -> None:
            nonlocal writes
            writes += 1
            await save()

        keys._save_new_keys = counted  # type: ignore[method-assign]  # counting, nothing else
        results: dict[str, EncryptedValue] = {}

        async def encrypt(owner: str) -> None:
            results[owner] = await keys.encrypt(owner, owner.encode())

        async with trio.open_nursery() as nursery:
            for number in range(50):
                nursery.start_soon(encrypt, f"container:{number}")
        assert writes < 10
        assert all(keys.decrypt(encrypted) == owner.encode() for owner, encrypted in results.items())


async def test_on_a_full_disk_nothing_is_encrypted_with_a_key_that_is_not_stored(tmp_path: Path) -> None:
    async with vault(tmp_path).running() as keys:
        await keys.encrypt("container:0", b"x")
        pages = keys._opened.execute("PRAGMA page_count").fetchone()[0]
        keys._opened.execute(f"PRAGMA max_page_count={pages}")
        faults: list[ErrorKind] = []
        sealed_for = {"container:0"}

        async def encrypt(owner: str) -> None:
            try:
                await keys.encrypt(owner, b"x")
                sealed_for.add(owner)  # the last page had some free space
            except DriverError as error:
                faults.append(error.kind)

        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(encrypt, f"container:{number}" + "f" * 60)
        assert faults == [ErrorKind.DISK_FULL] * (101 - len(sealed_for))
        assert len(faults) > 10
        keys._opened.execute("PRAGMA max_page_count=1073741823")
        encrypted = await keys.encrypt("container:7" + "f" * 60, b"later")
        assert keys.decrypt(encrypted) == b"later"
        assert set(keys.owners()) == sealed_for | {encrypted.owner}, "of the others nothing is left"
    async with vault(tmp_path).running() as keys:
        assert keys.decrypt(encrypted) == b"later"


async def test_concurrent_encryption_and_erasure_leave_memory_and_disk_consistent(tmp_path: Path) -> None:
    async with vault(tmp_path).running() as keys:
        for number in range(20):
            owner = f"container:{number}"
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keys.encrypt, owner, b"one")
                nursery.start_soon(keys.erase, owner)
                nursery.start_soon(keys.encrypt, owner, b"two")
            stored = keys._opened.execute("SELECT key FROM keys WHERE owner=?", (owner,)).fetchone()
            assert keys._keys.get(owner) == (stored[0] if stored else None)


async def test_keys_are_private_to_their_owner(tmp_path: Path) -> None:
    async with vault(tmp_path).running() as keys:
        await keys.encrypt(OWNER, b"one")
        for path in tmp_path.iterdir():
            assert os.stat(path).st_mode & 0o077 == 0


async def test_a_pregenerated_key_is_on_disk_before_it_is_used(tmp_path: Path) -> None:
    async with Vault(tmp_path / "keys.db", SystemEntropy()).running() as keys:
        owners = [f"container:{await keys.new_container_id()}" for _ in range(3)]
        written = keys._opened.total_changes
        encrypted = await keys.encrypt(owners[-1], b"PASSWORD=1")
        assert (sorted(keys.owners()), keys._opened.total_changes) == (sorted(owners), written)
        async with Vault(tmp_path / "keys.db", SystemEntropy()).running() as after_a_crash:
            assert after_a_crash.decrypt(encrypted) == b"PASSWORD=1"
            assert f"container:{await after_a_crash.new_container_id()}" not in {*owners, *keys._stock}
