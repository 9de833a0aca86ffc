"""Long-lived processes do not import what they do not use, because every module costs memory and start-up time."""

from __future__ import annotations

from tests.architecture.imports import within
from tests.support.project.loaded_modules import loaded_by


def test_the_resolver_does_not_import_netlink() -> None:
    loaded = loaded_by("engine.drivers.linux.network.dns.resolver_main")
    assert [name for name in loaded if within(name, "pyroute2")] == []


def test_the_engine_imports_nothing_for_options_that_are_off() -> None:
    optional = (
        "cryptography.x509",
        "engine.api.restricted.grants",
        "engine.api.restricted.guard",
        "engine.drivers.linux.signatures.keys",
        "engine.drivers.plugins.nri",
        "sigstore",
    )
    assert [name for name in loaded_by("engine.daemon.bootstrap") if within(name, *optional)] == []
