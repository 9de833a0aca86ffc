"""A state machine that runs containers with many options, and compares what their processes see."""

import re
import socket
from typing import Any

from hypothesis import strategies as st

from tests.support.engine import Daemon
from tests.support.network.neighbour_host import standing_in
from tests.twin.machine import TwinMachine, step
from tests.twin.observations import IDLE, response
from tests.twin.requests import one_of
from tests.twin.twins import Twins

SYSCTLS = (
    "net/ipv4/ip_unprivileged_port_start net/ipv4/ping_group_range net/ipv4/ip_forward net/core/somaxconn "
    "kernel/shmmax kernel/domainname"
)
PROBES = {
    "umask": "echo umask $(umask)",
    "identity": "id; pwd; hostname; cat /proc/self/oom_score_adj /proc/self/uid_map",
    "process": "grep -E '^(Cap|Seccomp:|NoNewPrivs|SigBlk|Groups|Cpus_allowed_list)' /proc/self/status",
    "limits": "cat /proc/self/limits",
    "environment": "env",
    "descriptors": "ls /proc/self/fd",
    "mounts": "cat /proc/mounts",
    "devices": "stat -c '%N %F %a %u:%g %t,%T' /dev/*",
    "files": "stat -c '%N %F %a %u:%g' / /.dockerenv /* /etc/*",
    "hosts": "cat /etc/hosts /etc/hostname",
    "resolver": "grep '^[^#]' /etc/resolv.conf",
    "links": "grep . /sys/class/net/*/mtu /sys/class/net/*/flags",
    "routes": "ip route; ip -6 route | grep -v -e ^fe80 -e ^multicast",
    "ipv6": "cd /proc/sys/net/ipv6/conf; grep . */disable_ipv6",
    "sysctls": f"cd /proc/sys; grep . {SYSCTLS}",
    "cgroup": "cd /sys/fs/cgroup; grep . memory.max pids.max cpu.max memory/memory.limit_in_bytes pids/pids.max "
    "memory/memory.memsw.limit_in_bytes cpu/cpu.cfs_quota_us cpu/cpu.shares",
    "names": "for name in other alias other.na; do echo $name $(grep -q 127.0.0.11 /etc/resolv.conf && "
    "nslookup -type=a $name. | grep '^Address: [0-9.]*$'); done",
}
OF_INTERFACES = ("links", "routes", "ipv6")
"""On the host's network, these probes would show the daemon's own bridges and veths."""
OPTIONS = [
    "--user=1000", "--user=nobody", "--user=1000:nogroup", "--group-add=20", "--workdir=/new/folder", "--env=A=1",
    "--env=HOME=/elsewhere", "--hostname=named", "--domainname=example.org", "--tty", "--init", "--read-only",
    "--privileged", "--cap-add=NET_ADMIN", "--cap-add=ALL", "--cap-drop=ALL", "--cap-drop=chown",
    "--security-opt=no-new-privileges", "--security-opt=seccomp=unconfined", "--security-opt=systempaths=unconfined",
    "--ulimit=nofile=100:200", "--ulimit=core=0", "--oom-score-adj=300", "--memory=64m", "--cpus=0.5",
    "--cpu-shares=512", "--cpuset-cpus=0", "--pids-limit=50", "--shm-size=8m", "--ipc=none", "--ipc=host",
    "--ipc=shareable", "--uts=host", "--pid=container:other", "--cgroupns=private", "--cgroupns=host",
    "--tmpfs=/t", "--tmpfs=/tmp:exec,size=1m,mode=700", "--mount=type=tmpfs,target=/m,tmpfs-mode=1770",
    "--volume=va:/v", "--volume=vb:/etc:ro", "--volume=/anon", "--volume=/dev/null:/etc/null", "--volumes-from=other",
    "--device=/dev/null:/dev/mine", "--device=/dev/zero:/dev/folder/zero:r", "--add-host=more:192.0.2.7",
    "--add-host=gateway:host-gateway", "--dns=192.0.2.53", "--dns-search=example.org", "--dns-search=.",
    "--dns-option=ndots:2", "--sysctl=net.core.somaxconn=512", "--sysctl=kernel.shmmax=1000000",
    "--sysctl=net.ipv4.ip_unprivileged_port_start=80",
]  # fmt: skip
OPTION_LISTS = st.lists(one_of(*OPTIONS), max_size=5, unique=True).filter(
    lambda options: not {"--uts=host", "--domainname=example.org"} <= set(options)  # Neither can start that.
)
NETWORK = one_of("bridge", "na", "internal", "dual", "none", "host", "container:other")
BRIDGE = one_of("bridge", "na", "internal", "dual")
LOG_DRIVERS = {
    "json-file": [],
    "local": [],
    "syslog": ["syslog-address=udp://127.0.0.1:9"],
    "gelf": ["gelf-address=udp://127.0.0.1:9"],
    "fluentd": ["fluentd-address=127.0.0.1:9", "fluentd-async=true", "fluentd-max-retries=1"],
}
"""The drivers that need no answer from a server, with their options. All but the first two are read from the cache."""
OUTPUTS = (
    "echo text", "echo", "printf unfinished", r"printf 'a\377b\n'", r"printf '\303\274\303\n'", r"printf 'a\0b\r\n'",
    "seq -s, 5000",
)  # fmt: skip
EXEC_OPTIONS = st.lists(one_of("--user=nobody", "--privileged", "--env=B=2", "--workdir=/tmp", "--tty"), unique=True)
_NETWORKS = {
    "na": ["--subnet=10.77.0.0/24", "--opt=com.docker.network.driver.mtu=1400"],
    "internal": ["--subnet=10.77.1.0/24", "--internal"],
    "dual": ["--subnet=10.77.2.0/24", "--ipv6", "--subnet=fd77::/64"],
}
_OWN_ADDRESS = re.compile(r"(\b172\.17\.0\.|\b10\.77\.\d\.|fd77::)(?![01]\b|100\b)[0-9a-f]+\b")


class InsideMachine(TwinMachine):
    """Topics are `run.<probe>`, `exec.<probe>`, `connect`, `resolve` and `logs`. The container `other` runs on `na`."""

    def __init__(self, twins: Twins) -> None:
        super().__init__(twins)
        twins.both(self._prepare)

    @staticmethod
    def _prepare(daemon: Daemon) -> None:
        for name, options in _NETWORKS.items():
            daemon.out("network", "create", *options, name)
        options = ["--name=other", "--network=na", "--network-alias=alias", "--ip=10.77.0.100", "--volume=/shared"]
        daemon.out("run", "--detach", *options, "busybox", *IDLE.split())

    @step(network=NETWORK, options=OPTION_LISTS)
    def run(self, network: str, options: list[str]) -> None:
        command = ["run", f"--network={network}", *options, "busybox"]
        self.twins.same("run", lambda daemon: _probe(daemon, network, command))

    @step(network=NETWORK, options=OPTION_LISTS, exec_options=EXEC_OPTIONS)
    def exec(self, network: str, options: list[str], exec_options: list[str]) -> None:
        def observe(daemon: Daemon) -> dict[str, Any]:
            started = daemon.cli("run", "-d", f"--network={network}", *options, "busybox", *IDLE.split(), check=False)
            if started.returncode:
                return {"status": started.returncode}
            return _probe(daemon, network, ["exec", *exec_options, started.stdout.strip()])

        self.twins.same("exec", observe)

    @step(first=BRIDGE, second=BRIDGE, leaves_first=st.booleans())
    def connect(self, first: str, second: str, leaves_first: bool) -> None:
        def observe(daemon: Daemon) -> dict[str, Any]:
            container = daemon.out("run", "-d", f"--network={first}", "busybox", *IDLE.split())
            status = daemon.cli("network", "connect", second, container, check=False).returncode
            if leaves_first:
                daemon.cli("network", "disconnect", first, container)
            return {"connect": status, "routes": _probe(daemon, first, ["exec", container])["routes"]}

        self.twins.same("connect", observe)

    @step(networks=st.lists(one_of(*_NETWORKS), min_size=2, unique=True), preferred=one_of("", *_NETWORKS))
    def resolve(self, networks: list[str], preferred: str) -> None:
        """Look up a container with which several networks are shared. The `preferred` one has a higher priority."""
        name = f"peer{len(self.twins.history)}"

        def observe(daemon: Daemon) -> list[str]:
            for container in (name, f"{name}-client"):
                daemon.cli("create", f"--name={container}", f"--network={networks[0]}", "busybox", *IDLE.split())
                daemon.cli("network", "disconnect", networks[0], container)
                for network in networks:
                    body = {"Container": container, "EndpointConfig": {"GwPriority": int(network == preferred)}}
                    daemon.post(f"/networks/{network}/connect", body)
                daemon.cli("start", container)
            answer = daemon.out("exec", f"{name}-client", "nslookup", "-type=a", f"{name}.")
            return re.findall(r"Address: (10\.77\.\d+)", answer)

        self.twins.same("resolve", observe)

    @step(driver=one_of(*LOG_DRIVERS), output=st.lists(one_of(*OUTPUTS), min_size=1, max_size=4), tty=st.booleans())
    def logs(self, driver: str, output: list[str], tty: bool) -> None:
        """Write to the log, and read it back."""
        options = [f"--log-driver={driver}", *(f"--log-opt={option}" for option in LOG_DRIVERS[driver])]
        name = f"writer{len(self.twins.history)}"
        command = ["run", "-d", f"--name={name}", f"--tty={tty}", *options, "busybox", "sh", "-c", "; ".join(output)]

        def write(daemon: Daemon) -> None:
            with standing_in(daemon.name):
                server = socket.socket(type=socket.SOCK_DGRAM)
            with server:  # Without it every second send fails, and dockerd does not keep a line that it could not send.
                server.bind(("127.0.0.1", 9))
                daemon.cli(*command)
                daemon.cli("wait", name)

        self.twins.both(write)
        self.twins.eventually_same("logs", lambda daemon: response(daemon, "GET", f"/containers/{name}/logs?stdout=1"))


def _probe(daemon: Daemon, network: str, command: list[str]) -> dict[str, Any]:
    """Run the probes with a command of the CLI. Return the exit status, and their lines by the first word.

    The order of lines is not compared, nor which address of its subnet the container has.
    """
    done = daemon.cli(*command, "sh", "-c", probe_script(PROBES, network), check=False)
    return {"status": done.returncode, **parse_probes(_OWN_ADDRESS.sub(r"\1<own>", done.stdout))}


def probe_script(probes: dict[str, str], network: str) -> str:
    """Return a script that runs those probes that can be compared in this network mode."""
    names = [name for name in probes if network != "host" or name not in OF_INTERFACES]
    return "".join(f"echo '== {name}'; ({probes[name]}) 2>/dev/null\n" for name in names) + "exit 0"


def parse_probes(output: str) -> dict[str, dict[str, str]]:
    """Return the lines of each probe by their first word."""
    seen: dict[str, dict[str, str]] = {}
    for section in re.split("(?m)^== ", output)[1:]:
        name, *lines = section.splitlines()
        seen[name] = {}
        for line in sorted(map(_mount, lines) if name == "mounts" else lines):
            key = re.split(r"\s" if name in ("hosts", "routes") else r"[\s=:]", line)[0]
            key = "<id>" if re.fullmatch("[0-9a-f]{12}", key) else key
            seen[name][key] = f"{seen[name].get(key, '')} {' '.join(line.split())}".strip()
    return seen


def _mount(line: str) -> str:
    """Return the target, type and options of a mount. The options of an overlay name the daemon's own folders."""
    _, target, kind, options, *_ = line.split()
    return f"{target} {kind} {options.partition(',lowerdir')[0]}"
