"""Long-lived processes do not import what they do not use, because every module costs memory and start-up time."""

import subprocess
import sys
from importlib import metadata

from tests.architecture.imports import ROOT, within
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


def test_the_plugins_for_a_runner_need_only_the_libraries_that_the_guide_installs() -> None:
    guide = (ROOT / "docs/guides/deploy-from-ci.md").read_text()
    installed = guide.partition("ishmael-*.whl ")[2].partition("\n")[0].split()
    plugins = guide.partition("for plugin in ")[2].partition(";")[0].split()
    providers = metadata.packages_distributions()
    missing = [module for module, names in providers.items() if {"ishmael", *installed}.isdisjoint(names)]
    imports = ", ".join(f"engine.cli.plugins.{plugin}" for plugin in plugins)
    subprocess.run(
        [sys.executable, "-c", f"import sys; sys.modules |= dict.fromkeys({missing}); import {imports}"], check=True
    )


def test_the_engine_leaves_out_the_command_lines_and_debuggers_of_its_libraries() -> None:
    program = "import sys, engine.daemon.libraries as libraries; libraries.load(); import engine.daemon.bootstrap"
    loaded = subprocess.check_output([sys.executable, "-c", f"{program}; print(*sys.modules)"], text=True).split()
    assert "quart" in loaded
    assert [name for name in loaded if within(name, "dateutil", "google", "pdb", "pygments", "rich")] == []
