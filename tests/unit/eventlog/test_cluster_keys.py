"""The key file of a cluster's node: it is private and written atomically, and a locked one needs the unlock key."""

from pathlib import Path

import pytest

from engine.eventlog.cluster_keys import KeyFile, KeysLockedError, NodeKeys, ValueCipher, parse_unlock_key, readable
from engine.lib.entropy import SystemEntropy
from engine.lib.errors import DriverError

KEYS = NodeKeys(values=b"v" * 32, node=b"a private key", certificate=b"a certificate", roots=("a root",))
UNLOCK = b"u" * 32


def test_a_locked_file_requires_the_right_key(tmp_path: Path) -> None:
    file = KeyFile(tmp_path / "cluster/keys", SystemEntropy())
    file.write(KEYS)
    assert file.read() == KEYS
    assert (tmp_path / "cluster/keys").stat().st_mode & 0o777 == 0o600
    file.write(KEYS, UNLOCK)
    assert b"private" not in (tmp_path / "cluster/keys").read_bytes()
    assert file.read(UNLOCK) == KEYS
    for wrong in (b"", b"w" * 32):
        with pytest.raises(KeysLockedError):
            file.read(wrong)


@pytest.mark.parametrize("data", [b"", b"\x92\xc2", b"rubbish"])
def test_a_damaged_file_is_reported_as_damaged(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "keys").write_bytes(data)
    with pytest.raises(DriverError, match="cannot be read"):
        KeyFile(tmp_path / "keys", SystemEntropy()).read()


def test_values_are_encrypted_for_their_cluster() -> None:
    cipher = ValueCipher(KEYS.values, SystemEntropy())
    encrypted = cipher.encrypt(b"secret")
    assert b"secret" not in encrypted.box
    assert cipher.decrypt(encrypted) == b"secret"
    with pytest.raises(DriverError, match="damaged"):
        ValueCipher(UNLOCK, SystemEntropy()).decrypt(encrypted)


def test_unlock_keys_are_parsed_as_they_are_displayed() -> None:
    assert readable(UNLOCK).startswith("SWMKEY-1-")
    assert parse_unlock_key(readable(UNLOCK)) == UNLOCK
    for text in ("", "SWMKEY-1-", "SWMKEY-1-ä", readable(UNLOCK)[9:], readable(b"short")):
        with pytest.raises(ValueError, match="invalid key string"):
            parse_unlock_key(text)
