"""Checks what the engine needs on the host, before it changes anything.

Each missing item is one sentence with its remedy. Drivers check the features of file systems themselves.
"""

import os
from pathlib import Path

from engine.config.daemon import ConfigError
from engine.drivers.linux.host import apparmor
from engine.drivers.linux.network.firewall import ruleset
from engine.drivers.linux.network.firewall.libnftables import Nftables
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat import regexp

KERNEL_MIN = (5, 15)
CAPABILITIES = {"CAP_NET_ADMIN": 12, "CAP_SYS_ADMIN": 21}
_WITHOUT = "or start the engine with --iptables=false"


def check(*, firewall: ruleset.Policy | None) -> None:
    """Check the privileges, the kernel, and nftables if the engine will write rules with the policy `firewall`.

    Raises:
        ConfigError: Names the first missing item.
    """
    missing = (
        missing_right(os.geteuid(), _effective_capabilities())
        or missing_kernel(os.uname().release)
        or (_missing_firewall(firewall) if firewall else "")
    )
    if missing:
        raise ConfigError(missing)


def advice(root: Path = Path("/")) -> list[str]:
    """Return hints about optional features that a missing package would enable."""
    hints = []
    if apparmor.is_enabled(root) and not apparmor.parser_of(root):
        problem = "AppArmor is on and apparmor_parser is missing, so containers run without its profile"
        hints.append(f"{problem}: install the package apparmor")
    return hints


def missing_right(uid: int, capabilities: int) -> str:
    """Return a sentence, or "" if nothing is missing."""
    if uid != 0:
        return "the engine needs to be started with root privileges: use sudo or a system service, or --rootless"
    lacking = [name for name, bit in CAPABILITIES.items() if not capabilities >> bit & 1]
    if lacking:
        return f"the engine lacks the capabilities {', '.join(lacking)}: in a container, run it with --privileged"
    return ""


def missing_kernel(release: str) -> str:
    numbers = regexp.match(r"(\d+)\.(\d+)", release)
    if numbers is not None and (int(numbers[1]), int(numbers[2])) < KERNEL_MIN:
        needed = ".".join(map(str, KERNEL_MIN))
        return f"the engine needs Linux {needed} or later, and this is {release}: update the kernel"
    return ""


def _missing_firewall(policy: ruleset.Policy) -> str:
    try:
        nft = Nftables()
    except DriverError as error:
        if error.kind is not ErrorKind.UNAVAILABLE:
            raise
        packages = "libnftables1 (Debian, Ubuntu), nftables-libs (Fedora, RHEL) or nftables (Alpine, Arch)"
        return f"{error.message}: install the package {packages}, {_WITHOUT}"
    try:
        nft.check_features(ruleset.base(policy))
    except DriverError as error:
        if error.kind is ErrorKind.NOT_IMPLEMENTED:
            return error.message
        return f"this kernel has no nftables ({error.message}): load it with `modprobe nf_tables`, {_WITHOUT}"
    finally:
        nft.close()
    return ""


def _effective_capabilities() -> int:
    with open("/proc/self/status") as status:
        return next((int(line.split()[1], 16) for line in status if line.startswith("CapEff:")), 0)
