"""A ban list so large that the kernel drops notifications when nftables loads it."""

import ipaddress
import signal
import tempfile

from tests.support.commands.doctor import found
from tests.support.engine import Engine

_ADDRESSES = 200_000


def load_with_ban_list(engine: Engine, commands: str = "") -> None:
    """Run nft commands in one transaction with a ban list, and return when the engine has finished its repairs."""
    assert engine.process is not None
    first = ipaddress.IPv4Address("100.64.0.0")
    addresses = ", ".join(str(first + offset) for offset in range(_ADDRESSES))
    with tempfile.NamedTemporaryFile("w") as ruleset:
        print(commands, file=ruleset)
        print(f"table inet bans {{ set banned {{ type ipv4_addr; elements = {{ {addresses} }}; }}; }}", file=ruleset)
        # The removal of this chain shows that the engine has checked its firewall.
        print("add chain ip ishmael stray_marker", file=ruleset, flush=True)
        engine.process.send_signal(signal.SIGSTOP)  # Otherwise it might read the notifications in time.
        try:
            engine.in_namespace("nft", "-f", ruleset.name)
            engine.in_namespace("nft", "delete table inet bans")
        finally:
            engine.process.send_signal(signal.SIGCONT)
    engine.wait_for(lambda: "stray_marker" not in engine.in_namespace("nft", "list table ip ishmael").stdout)
    engine.wait_for(lambda: not found(engine))
