"""The fields of the tasks that verify signatures. Each signature is an `UnverifiedSignature` as JSON data."""

from typing import Any, TypedDict


class KeysFields(TypedDict):
    """Each key has its `path`, its `id`, and its `der` in base64."""

    signatures: list[dict[str, Any]]
    keys: list[dict[str, str]]


class KeylessFields[Tree](TypedDict):
    """`trusted_root_path` is the file's path on the host, for error messages."""

    signatures: list[dict[str, Any]]
    trusted_root: Tree
    trusted_root_path: str
