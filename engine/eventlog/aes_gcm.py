"""AES-256-GCM through the libcrypto that the interpreter has loaded for `hashlib`.

`cryptography` brings a second copy of OpenSSL, which takes 6 MiB. It is used only if the interpreter does not export
these functions (docs/decisions/0031-aes-gcm-by-libcrypto.md). Source: EVP_EncryptInit(3ssl), "AEAD interface".
"""

from __future__ import annotations

import ctypes
import functools
import importlib
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import c_char_p, c_int, c_void_p

KEY_BYTES, NONCE_BYTES, TAG_BYTES = 32, 12, 16
_LENGTH_MAX = 1 << 30
"""libcrypto takes lengths as C ints."""
_GET_TAG, _SET_TAG = 0x10, 0x11
_SIGNATURES = {
    "EVP_aes_256_gcm": (c_void_p, ()),
    "EVP_CIPHER_CTX_new": (c_void_p, ()),
    "EVP_CIPHER_CTX_free": (None, (c_void_p,)),
    "EVP_CIPHER_CTX_ctrl": (c_int, (c_void_p, c_int, c_int, c_char_p)),
    "EVP_CipherInit_ex": (c_int, (c_void_p, c_void_p, c_void_p, c_char_p, c_char_p, c_int)),
    "EVP_CipherUpdate": (c_int, (c_void_p, c_char_p, ctypes.POINTER(c_int), c_char_p, c_int)),
    "EVP_CipherFinal_ex": (c_int, (c_void_p, c_char_p, ctypes.POINTER(c_int))),
}


def encrypt(key: bytes, nonce: bytes, text: bytes, associated: bytes) -> bytes:
    """Return the ciphertext, followed by its tag. Raises ValueError for wrong lengths."""
    _require(len(key) == KEY_BYTES and len(nonce) == NONCE_BYTES)
    library = libcrypto()
    if library is None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        return AESGCM(key).encrypt(nonce, text, associated)
    with _cipher(library, key, nonce, encrypting=True) as context:
        box, tag = _transform(library, context, text, associated), ctypes.create_string_buffer(TAG_BYTES)
        _require(library.EVP_CIPHER_CTX_ctrl(context, _GET_TAG, TAG_BYTES, tag))
        return box + tag.raw


def decrypt(key: bytes, nonce: bytes, box: bytes, associated: bytes) -> bytes:
    """Return the text of what `encrypt` returned. Raises ValueError if any argument was changed."""
    _require(len(key) == KEY_BYTES and len(nonce) == NONCE_BYTES and len(box) >= TAG_BYTES)
    library = libcrypto()
    if library is None:
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        try:
            return AESGCM(key).decrypt(nonce, box, associated)
        except InvalidTag as error:
            raise ValueError("AES-GCM refuses the value") from error
    with _cipher(library, key, nonce, encrypting=False) as context:
        _require(library.EVP_CIPHER_CTX_ctrl(context, _SET_TAG, TAG_BYTES, box[-TAG_BYTES:]))
        return _transform(library, context, box[:-TAG_BYTES], associated)


@functools.cache
def libcrypto() -> ctypes.PyDLL | None:
    """Return the library through the module that is linked with it; None if its functions are not exported."""
    try:
        library = ctypes.PyDLL(getattr(importlib.import_module("_hashlib"), "__file__", None))
        for name, (result, arguments) in _SIGNATURES.items():
            function = getattr(library, name)
            function.restype, function.argtypes = result, arguments
    except (ImportError, OSError, AttributeError):
        return None
    return library


@contextmanager
def _cipher(library: ctypes.PyDLL, key: bytes, nonce: bytes, *, encrypting: bool) -> Iterator[int]:
    context = library.EVP_CIPHER_CTX_new()
    if not context:
        raise MemoryError
    try:
        _require(library.EVP_CipherInit_ex(context, library.EVP_aes_256_gcm(), None, key, nonce, encrypting))
        yield context
    finally:
        library.EVP_CIPHER_CTX_free(context)


def _transform(library: ctypes.PyDLL, context: int, data: bytes, associated: bytes) -> bytes:
    """The last call checks the tag of a decryption, so nothing is returned before it."""
    _require(len(data) + len(associated) <= _LENGTH_MAX)
    output, length = ctypes.create_string_buffer(len(data) + 1), c_int()
    _require(library.EVP_CipherUpdate(context, None, length, associated, len(associated)))
    _require(library.EVP_CipherUpdate(context, output, length, data, len(data)))
    _require(length.value == len(data))
    _require(library.EVP_CipherFinal_ex(context, ctypes.create_string_buffer(TAG_BYTES), length))
    return output.raw[:-1]


def _require(result: int) -> None:
    if result != 1:
        raise ValueError("AES-GCM refuses the value")
