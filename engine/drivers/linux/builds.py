"""Identifies the code of the processes that outlive the engine, so that the next engine notices a change.

A version number would not do: builds of one version can differ, and a release need not change the supervisor.
"""

import hashlib
from functools import cache
from pathlib import Path

from engine.lib.file_patterns import matching
from engine.version import ENGINE_VERSION

_FOLDER = Path(__file__).parent


@cache
def supervisor_build() -> str:
    """Return the build of the supervisor, and of the copier and the shipper, which stay as long as its containers."""
    return _digest("supervisor/*.py", "supervisor/*/*.py", "runtime/copier_policy.py", "logging/shipper/*.py")


@cache
def resolver_build() -> str:
    """Return the build of the resolver. It also uses other parts of the engine, so each release has another."""
    return f"{ENGINE_VERSION}+{_digest('network/dns/*.py')}"


def _digest(*patterns: str) -> str:
    digest = hashlib.sha256()
    for pattern in patterns:
        for path in matching(_FOLDER, pattern):
            digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:16]
