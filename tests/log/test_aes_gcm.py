"""AES-256-GCM through libcrypto, and through its fallback."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from hypothesis import given
from hypothesis import strategies as st

from engine.eventlog import aes_gcm

VECTORS = [
    ("00" * 32, "00" * 12, "", "", "530f8afbc74536b9a963b4f1c4cb738b"),
    ("00" * 32, "00" * 12, "00" * 16, "", "cea7403d4d606b6e074ec5d3baf39d18d0d1c8a799996bf0265b98b5d48ab919"),
    (
        "feffe9928665731c6d6a8f9467308308" * 2,
        "cafebabefacedbaddecaf888",
        "d9313225f88406e5a55909c5aff5269a86a7a9531534f7da2e4c303d8a318a721c3c0c95956809532fcf0e2449a6b525b16aedf5"
        "aa0de657ba637b39",
        "feedfacedeadbeeffeedfacedeadbeefabaddad2",
        "522dc1f099567d07f47f37a32a84427d643a8cdcbfe5c0c97598a2bd2555d1aa8cb08e48590dbb3da7b08b1056828838c5f61e63"
        "93ba7a0abcc9f66276fc6ece0f4e1768cddf8853bb2d551b",
    ),
]
"""Key, nonce, text, associated data, ciphertext with tag. Source: McGrew and Viega, GCM, test cases 13, 14 and 16."""


@pytest.fixture(scope="module", autouse=True, params=["libcrypto", "cryptography"])
def library(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "cryptography":
            patch.setattr(aes_gcm, "libcrypto", lambda: None)
        elif aes_gcm.libcrypto() is None:
            pytest.skip("this interpreter does not export libcrypto")
        yield


@pytest.mark.parametrize("vector", VECTORS)
def test_the_vectors_of_the_specification(vector: tuple[str, ...]) -> None:
    key, nonce, text, associated, box = map(bytes.fromhex, vector)
    assert aes_gcm.encrypt(key, nonce, text, associated) == box
    assert aes_gcm.decrypt(key, nonce, box, associated) == text


@given(st.binary(min_size=44, max_size=44), st.binary(), st.binary())
def test_values_are_those_of_cryptography(random: bytes, text: bytes, associated: bytes) -> None:
    key, nonce = random[:32], random[32:]
    box = AESGCM(key).encrypt(nonce, text, associated)
    assert (aes_gcm.encrypt(key, nonce, text, associated), aes_gcm.decrypt(key, nonce, box, associated)) == (box, text)


@pytest.mark.parametrize("vector", VECTORS)
def test_every_changed_or_missing_byte_is_refused(vector: tuple[str, ...]) -> None:
    key, nonce, _, associated, box = map(bytes.fromhex, vector)
    right = [key, nonce, box, associated]
    for which, value in enumerate(right):
        for at in range(len(value)):
            for wrong in (value[:at], value[:at] + bytes([value[at] ^ 1]) + value[at + 1 :]):
                with pytest.raises(ValueError):
                    aes_gcm.decrypt(*right[:which], wrong, *right[which + 1 :])
