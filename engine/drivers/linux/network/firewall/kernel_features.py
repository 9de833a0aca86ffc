"""The optional parts of the kernel's nftables that the engine's rules use, and how to find one that is missing.

The kernel reports a missing part only as "No such file or directory" or "Operation not supported", and nft repeats that
for every rule that follows. So each part has a small ruleset that needs no other part, except those listed before it.
"""

from collections.abc import Callable
from typing import NamedTuple

from engine.lib.gocompat import regexp

_TABLE = "ishmael_probe"


class Feature(NamedTuple):
    """A part of nftables.

    Attributes:
        name: What it is called in a message.
        options: The kernel's options for it.
        module: The module that has it; "" if it cannot be a module of its own.
        used_by: A regular expression that finds commands which need it.
        family: The family of the table in which it is tried.
        chain: The body of a chain that uses it.
    """

    name: str
    options: str
    module: str
    used_by: str
    family: str
    chain: str

    @property
    def probe(self) -> str:
        return f"table {self.family} {_TABLE} {{ chain probe_{FEATURES.index(self)} {{ {self.chain}; }}; }}\n"

    @property
    def complaint(self) -> str:
        module = f"load the module {self.module}, or " if self.module else ""
        return f"this kernel has no {self.name} in nftables: {module}use a kernel with {self.options}"


_HOOK, _NAT = "type filter hook forward priority 0", "type nat hook postrouting priority 100"
FEATURES = (
    Feature("family ip", "CONFIG_NF_TABLES_IPV4", "", r"\w ip ishmael", "ip", _HOOK),
    Feature("family ip6", "CONFIG_NF_TABLES_IPV6", "", r"\w ip6 ishmael", "ip6", _HOOK),
    Feature("family inet", "CONFIG_NF_TABLES_INET", "", r"\w inet ishmael", "inet", _HOOK),
    Feature("family bridge", "CONFIG_NF_TABLES_BRIDGE", "", r"\w bridge ishmael", "bridge", _HOOK),
    Feature("connection tracking", "CONFIG_NFT_CT", "nft_ct", r"\bct ", "ip", "ct state new"),
    Feature("connection labels", "CONFIG_NF_CONNTRACK_LABELS", "", r"\bct label ", "ip", "ct label 1"),
    Feature("connection marks", "CONFIG_NF_CONNTRACK_MARK", "", r"\bct mark\b", "ip", "ct mark 1"),
    Feature("connection zones", "CONFIG_NF_CONNTRACK_ZONES", "", r"\bct (\w+ )?zone\b", "ip", "ct zone 1"),
    Feature("NAT", "CONFIG_NFT_NAT", "nft_nat", r"\b[ds]?nat ", "ip", f"{_NAT}; snat to 192.0.2.1"),
    Feature("masquerading", "CONFIG_NFT_MASQ", "nft_masq", r"\bmasquerade\b", "ip", f"{_NAT}; masquerade"),
    Feature("fib for IPv4", "CONFIG_NFT_FIB_IPV4", "nft_fib_ipv4", r"\bip ishmael.* fib ", "ip", "fib daddr type 2"),
    Feature("fib for IPv6", "CONFIG_NFT_FIB_IPV6", "nft_fib_ipv6", r"\bip6 ishmael.* fib ", "ip6", "fib daddr type 2"),
    Feature("fib for inet", "CONFIG_NFT_FIB_INET", "nft_fib_inet", r"inet ishmael.* fib ", "inet", "fib daddr type 2"),
    Feature("reject", "CONFIG_NFT_REJECT", "nft_reject_inet", r"\breject\b", "inet", "reject"),
    Feature("dup for IPv4", "CONFIG_NFT_DUP_IPV4", "nft_dup_ipv4", r"\bip ishmael.* dup ", "ip", "dup to 127.0.0.1"),
    Feature("dup for IPv6", "CONFIG_NFT_DUP_IPV6", "nft_dup_ipv6", r"\bip6 ishmael.* dup ", "ip6", "dup to ::1"),
    Feature("numgen", "CONFIG_NFT_NUMGEN", "nft_numgen", r"\bnumgen ", "ip", "numgen inc mod 2 1"),
)


def find_missing(commands: str, is_accepted: Callable[[str], bool]) -> Feature | None:
    """Return the first feature that `commands` need and that the kernel lacks.

    Args:
        commands: Commands in the language of nft.
        is_accepted: Says whether the kernel would accept commands, without executing them.
    """
    needed = [feature for feature in FEATURES if regexp.search(feature.used_by, commands)]
    if not needed or is_accepted("".join(feature.probe for feature in needed)):
        return None
    return next((feature for feature in needed if not is_accepted(feature.probe)), None)
