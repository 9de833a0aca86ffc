"""The engine's rules in iptables, which ufw, Docker and many administrators use.

A packet must be accepted by every table, so the engine's own rules cannot overrule a FORWARD chain that drops. Like
dockerd, the engine therefore puts two jumps at the top of that chain: to DOCKER-USER, which is the administrator's, and
to a chain that accepts the packets of its bridges. The engine's nftables rules still decide about these packets.

The bridges are recognised by their interface group, so the rules do not change with the networks. They are written by
the host's own programs, because only those know the format that ufw and Docker expect to read back.
"""

import contextlib
import ipaddress
import os
import shutil
import subprocess
from collections.abc import Collection, Sequence
from pathlib import Path

from engine.drivers.linux.network.firewall.ruleset import BRIDGE_GROUP, MESH_LINK
from engine.lib.errors import DriverError
from engine.lib.gocompat import regexp

CHAIN = "ISHMAEL-FORWARD"
USER_CHAIN = "DOCKER-USER"
_JUMP, _USER_JUMP = f"FORWARD -j {CHAIN}", f"FORWARD -j {USER_CHAIN}"
_DOCKER_BRIDGES = ("docker0", "docker_gwbridge", "br-+")
_ROUTING_CHAINS = ("CNI-FORWARD", "KUBE-FORWARD", "LIBVIRT_FWO")
"""The chains in which CNI plugins (and so Nomad), Kubernetes and libvirt accept the packets of their own networks."""
_DNAT_TARGET = regexp.compile(r"--to-destination \[?([0-9a-f.:]+)\]?:\d+")
_TIMEOUT_S = 10


def programs(families: Sequence[str]) -> list[str]:
    """Return the installed programs: the default one of each family, and the legacy one if its table is loaded."""
    by_target: dict[tuple[str, str], str] = {}
    for family in families:
        default = f"{family}tables"
        for program in (default, f"{default}-legacy") if has_legacy_table(family) else (default,):
            if path := shutil.which(program):
                by_target.setdefault((family, os.path.realpath(path)), program)
    return list(by_target.values())


def has_legacy_table(family: str) -> bool:
    """Whether the calling thread's namespace has a filter table of x_tables, whose changes netlink does not report."""
    with contextlib.suppress(OSError):
        return "filter" in Path(f"/proc/thread-self/net/{family}_tables_names").read_text().split()
    return False


def read(program: str) -> list[str] | None:
    """Return the filter table as `iptables -S` prints it, or None if the program cannot read it.

    Once nft has saved and loaded the engine's rules, iptables fails at the first of them. The listing before their
    chain is returned. It has the names of all chains and the jumps, so `plan_installation` replaces just these rules.
    """
    with contextlib.suppress(DriverError):
        result = _execute([program, "--wait", "-S"])
        table = result.stdout.splitlines()
        if not result.returncode:
            return table
        if f"-A {_JUMP}" in table and _execute([program, "--wait", "-S", CHAIN]).returncode:
            return [line for line in table if not line.startswith(f"-A {CHAIN} ")]
    return None


def write(program: str, commands: Sequence[str]) -> None:
    """Execute commands in the filter table, all or none. Raises DriverError."""
    if commands:
        run([f"{program}-restore", "--wait", "--noflush"], "\n".join(["*filter", *commands, "COMMIT\n"]))


def plan_installation(table: Sequence[str]) -> list[str]:
    """Return the commands that give a table the engine's rules; none if it has them.

    Rules that somebody has inserted above the jumps stay there.
    """
    commands = []
    if f"-N {USER_CHAIN}" not in table:
        commands.append(f"-N {USER_CHAIN}")
    rules = _rules(has_docker="-N DOCKER" in table)
    if [line for line in table if line.startswith(f"-A {CHAIN} ")] != rules:
        commands += [f":{CHAIN} - [0:0]", *rules]  # The first line creates the chain or empties it.
    jumps = [line.removeprefix("-A ") for line in table if line in (f"-A {_USER_JUMP}", f"-A {_JUMP}")]
    if _JUMP not in jumps or jumps[0] != _USER_JUMP:
        commands += [*(f"-D {jump}" for jump in jumps), f"-I {_JUMP}", f"-I {_USER_JUMP}"]
    return commands


def blocking_rule(table: Sequence[str]) -> str:
    """Return a rule above the engine's jump that discards every forwarded packet, without its `-A`; or ""."""
    for line in table:
        if line == f"-A {_JUMP}":
            break
        if line.startswith(("-A FORWARD -j DROP", "-A FORWARD -j REJECT")):
            return line.removeprefix("-A ")
    return ""


def routing_chain(table: Sequence[str], bridges: Collection[str]) -> str:
    """Return a chain that accepts forwarded packets of other networks than Docker's and these bridges; or ""."""
    for words in (line.split() for line in table if line.startswith("-A ")):
        chain = words[1]
        if chain in _ROUTING_CHAINS:
            return chain
        accepts_interface = chain == "FORWARD" and "-i" in words and words[-2:] == ["-j", "ACCEPT"]
        if accepts_interface and not any(word in bridges or word.startswith(("docker", "br-")) for word in words):
            return chain
    return ""


def docker_target(program: str, table: Sequence[str], subnets: Collection[str]) -> str:
    """Return an address in these subnets to which a rule of Docker forwards a port; or "".

    Saved rules often include Docker's. That goes unnoticed as long as dockerd replaces them at each start.
    """
    if "-N DOCKER" not in table:
        return ""
    networks = [ipaddress.ip_network(subnet, strict=False) for subnet in subnets]
    with contextlib.suppress(DriverError, ValueError):  # The chain is missing, or has a rule that is not Docker's.
        for match in _DNAT_TARGET.finditer(run([program, "--wait", "-t", "nat", "-S", "DOCKER"])):
            address = ipaddress.ip_address(match[1])
            if any(address in network for network in networks):
                return str(address)
    return ""


def plan_removal(table: Sequence[str]) -> list[str]:
    """Return the commands that remove the engine's rules. DOCKER-USER stays if it has rules, or if Docker uses it."""
    chains = [CHAIN]
    if not any(line.startswith((f"-A {USER_CHAIN} ", "-N DOCKER-FORWARD")) or line == "-N DOCKER" for line in table):
        chains.append(USER_CHAIN)
    commands = []
    for chain in chains:
        if f"-N {chain}" in table:
            references = [line for line in table if line.startswith("-A ") and line.endswith(f" -j {chain}")]
            commands += [*(f"-D {line.removeprefix('-A ')}" for line in references), f"-F {chain}", f"-X {chain}"]
    return commands


def run(command: Sequence[str], standard_input: str = "") -> str:
    """Run one of the host's firewall programs in the calling thread's namespace, and return its output.

    Raises:
        DriverError: It is missing, has failed, or has taken too long.
    """
    result = _execute(command, standard_input)
    if result.returncode:
        raise DriverError(command[0], f"{command[0]} has failed: {' '.join(result.stderr.split())}")
    return result.stdout


def _execute(command: Sequence[str], standard_input: str = "") -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command, input=standard_input, capture_output=True, errors="replace", timeout=_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DriverError(command[0], f"cannot run {command[0]}: {error}") from error


def _rules(*, has_docker: bool) -> list[str]:
    """Packets for Docker's bridges are left to Docker's rules, which keep its unpublished ports closed."""
    rules = [
        f"-m devgroup --dst-group {BRIDGE_GROUP:#x} -j ACCEPT",
        *(f"-o {bridge} -j RETURN" for bridge in _DOCKER_BRIDGES if has_docker),
        f"-m devgroup --src-group {BRIDGE_GROUP:#x} -j ACCEPT",
        f"-i {MESH_LINK} -j ACCEPT",
        f"-o {MESH_LINK} -j ACCEPT",
    ]
    return [f"-A {CHAIN} {rule}" for rule in rules]
