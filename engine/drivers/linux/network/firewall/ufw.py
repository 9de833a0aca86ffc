"""Reads which ports ufw opens, from the rules that it has loaded. Pure.

Source: ufw's src/backend_iptables.py, which writes the chains `ufw-user-input` and `ufw6-user-input`.
"""

import itertools
from collections.abc import Iterator, Sequence

from engine.aggregates.values.network.host_filter import Access, InputRule, InputRules
from engine.aggregates.values.network.ports import PROTOCOLS, PortRange

_USER_CHAINS = ("-A ufw-user-input ", "-A ufw6-user-input ")
_ALLOWING = ("ACCEPT", "ufw-user-limit-accept", "ufw6-user-limit-accept")
_CLIENT_OPTIONS = frozenset({"-s", "-i", "--sport", "--sports"})
_ALL_PORTS = "1:65535"


def input_rules(tables: Sequence[Sequence[str]]) -> InputRules | None:
    """Return ufw's list, or None if it is not enabled. `tables` are the outputs of `iptables -S` and `ip6tables -S`."""
    for table in tables:
        if "-A ufw-before-input -j ufw-user-input" in table:
            lines = (line for line in itertools.chain(*tables) if line.startswith(_USER_CHAINS))
            rules = tuple(rule for line in lines for rule in _parsed(line))
            default = Access.OPEN if "-P INPUT ACCEPT" in table else Access.CLOSED
            return InputRules(firewall="ufw", rules=rules, default=default)
    return None


def _parsed(line: str) -> Iterator[InputRule]:
    """Yield what a rule says about ports. A ban of one client says nothing, and neither does a trusted interface."""
    options = dict(itertools.pairwise(line.split()))
    ports = options.get("--dport") or options.get("--dports")
    is_for_all = _CLIENT_OPTIONS.isdisjoint(options)
    if options.get("-j") in _ALLOWING and (is_for_all or ports):
        access = Access.OPEN if is_for_all else Access.RESTRICTED
    elif options.get("-j") in ("DROP", "REJECT") and is_for_all:
        access = Access.CLOSED
    else:
        return
    for protocol in (options["-p"],) if "-p" in options else PROTOCOLS:
        for numbers in (ports or _ALL_PORTS).split(","):
            first, _, last = numbers.partition(":")
            yield InputRule(PortRange(first=int(first), last=int(last or first), protocol=protocol), access)
