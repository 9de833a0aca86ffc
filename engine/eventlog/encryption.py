"""The format of an encrypted value: AES-256-GCM, with the owner as associated data. vault.py has the keys."""

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from engine.aggregates.values.encrypted import EncryptedValue

KEY_BYTES = 32
NONCE_BYTES = 12


def encrypt(key: bytes, nonce: bytes, owner: str, value: bytes) -> EncryptedValue:
    return EncryptedValue(owner=owner, box=nonce + AESGCM(key).encrypt(nonce, value, owner.encode()))


def decrypt(key: bytes, encrypted: EncryptedValue) -> bytes:
    """Return the plaintext.

    Raises:
        InvalidTag, ValueError: The key is wrong, or the value was changed.
    """
    return AESGCM(key).decrypt(encrypted.box[:NONCE_BYTES], encrypted.box[NONCE_BYTES:], encrypted.owner.encode())
