"""With `filter-published-ports`, the host's own input rules decide who reaches a published port."""

import contextlib
import fcntl
import json
import os
import socket
import struct
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from select import select

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.engine import ROOT
from tests.support.network.echo import ask, seen_as, serving, socket_in
from tests.support.network.firewall_host import PACKAGES
from tests.support.network.neighbour_host import HOST_ADDRESS, OUTSIDE_ADDRESS, standing_in
from tests.support.network.site import Site, new_site

pytestmark = [pytest.mark.root, pytest.mark.slow]
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
HOST_ADDRESS6, OUTSIDE_ADDRESS6 = "2001:db8::1", "2001:db8::2"
CLIENTS = {HOST_ADDRESS: OUTSIDE_ADDRESS, HOST_ADDRESS6: OUTSIDE_ADDRESS6}
"""The neighbour's address, by the address of the host to which it connects."""
PUBLISHED = ("-p", "8080:80", "-p", "8080:80/udp", "-p", "5432:80", "-p", "5432:80/udp")
FRAGMENTED_BYTES = 5000
_TUNSETIFF, _TUN_WITHOUT_HEADER = 0x400454CA, 0x1001


@pytest.fixture
def site() -> Iterator[Site]:
    with new_site() as site:
        site.run(f"ip address add {HOST_ADDRESS6}/64 dev cable0 nodad")
        site.run(f"ip route replace default via {OUTSIDE_ADDRESS}")
        run_outside(site, f"ip address add {OUTSIDE_ADDRESS6}/64 dev cable1 nodad")
        yield site


def run_outside(site: Site, script: str) -> None:
    subprocess.run(["nsenter", f"--net={site.outside}", "sh", "-ec", script], check=True, timeout=DEADLINE_S)


def configure(site: Site, **settings: object) -> None:
    config = site.host.root / "daemon.json"
    config.write_text(json.dumps({key.replace("_", "-"): value for key, value in settings.items()}))
    site.host.flags = ("--config-file", str(config))


def start(site: Site, **settings: object) -> None:
    configure(site, **settings)
    site.host.start()
    site.host.load_busybox()
    site.host.cli("network", "create", "--ipv6", "--subnet", "fd00:30::/64", "yard")


def run_container(site: Site, name: str, *options: str) -> str:
    """Start a container that only holds a network namespace, and return the client's warnings."""
    command = ("run", "-d", "--stop-signal", "KILL", "--name", name, "--network", "yard", *options)
    return str(site.host.cli(*command, "busybox", "sleep", "1000").stderr)


def assert_open(site: Site, port: int, kinds: tuple[int, ...] = (TCP, UDP)) -> None:
    """The server sees the client's own address."""
    for address, client in CLIENTS.items():
        for kind in kinds:
            assert seen_as(site.outside, address, port, kind, timeout_s=DEADLINE_S) == client, (address, kind)


def assert_closed(site: Site, port: int) -> None:
    attempts = [(site.outside, address, port, kind) for address in CLIENTS for kind in (TCP, UDP)]
    with ThreadPoolExecutor(len(attempts)) as pool:
        assert list(pool.map(lambda attempt: seen_as(*attempt), attempts)) == [""] * len(attempts)


def follow_advice(site: Site, warning: str) -> None:
    site.run(f'sudo() {{ "$@"; }}; {warning.partition("run: ")[2].splitlines()[0]}')


def conditions(site: Site) -> list[str]:
    return [warning for warning in site.host.json("/info")["Warnings"] or () if "filter-published-ports" in warning]


def test_ufw_decides_even_if_it_denies_outgoing_traffic(site: Site) -> None:
    site.run("ufw default deny outgoing; ufw --force enable; ufw allow 8080")
    start(site, filter_published_ports=True)
    warning = run_container(site, "web", *PUBLISHED, "-p", "127.0.0.1:9090:80", "-p", f"{HOST_ADDRESS}:8081:80")
    assert "ufw closes the published ports 5432/tcp, 8081/tcp, 5432/udp to other hosts" in warning
    assert run_container(site, "other", "-p", "127.0.0.1:9091:80") == ""
    with serving(site.namespace_of("web"), 80):
        assert_open(site, 8080)
        for address, client in CLIENTS.items():
            assert seen_as(site.outside, address, 8080, UDP, size=FRAGMENTED_BYTES, timeout_s=DEADLINE_S) == client
        assert_closed(site, 5432)
        assert not seen_as(site.outside, HOST_ADDRESS, 8081)
        assert seen_as(site.namespace_of("other"), HOST_ADDRESS, 5432, timeout_s=DEADLINE_S), (
            "containers are not judged"
        )
        follow_advice(site, warning)
        assert_open(site, 5432)
        assert seen_as(site.outside, HOST_ADDRESS, 8081, timeout_s=DEADLINE_S) == OUTSIDE_ADDRESS

        site.run("ufw default allow outgoing; ufw deny 7000:7009/tcp; ufw deny 7100; ufw deny 7200/tcp")
        assert seen_as(f"/run/netns/{site.host.name}", "127.0.0.1", 9090, timeout_s=DEADLINE_S)
    warning = run_container(site, "denied", "-p", "7000-7001:80-81", "-p", "7100:80", "-p", "7200:80")
    with serving(site.namespace_of("denied"), 80):
        assert not seen_as(site.outside, HOST_ADDRESS, 7000)
        follow_advice(site, warning)
        for port in (7000, 7100, 7200):
            assert_open(site, port, (TCP,))
    assert "a port with a random number" in run_container(site, "random", "-p", "80")
    assert (site.host.maintain("doctor").returncode, conditions(site)) == (0, [])
    site.tear_down()
    assert "bpf" not in site.run("ip route show table all")


def test_firewalld_decides_with_its_reverse_path_filter(site: Site) -> None:
    start(site, filter_published_ports=True)
    with site.host.firewalld():
        assert "fib saddr" in site.run("nft list chain inet firewalld filter_PREROUTING")
        # The creation of the engine's zone reloads firewalld, which forgets settings that are not permanent.
        site.host.wait_for(lambda: "br-" in site.run("firewall-cmd --get-active-zones"))
        site.run("firewall-cmd --zone work --add-interface cable0; firewall-cmd --zone work --add-service http")
        warning = run_container(site, "web", "-p", "80:80", "-p", "5432:80", "-p", "5432:80/udp")
        assert "firewalld closes the published ports 5432/tcp, 5432/udp to other hosts" in warning
        with serving(site.namespace_of("web"), 80):
            assert_open(site, 80, (TCP,))
            assert_closed(site, 5432)
            configure(site)
            site.host.restart()
            (condition,) = site.host.wait_for(lambda: conditions(site))
            assert "although firewalld closes them: 5432/tcp of web, 5432/udp of web (" in condition
            configure(site, filter_published_ports=True)
            site.host.restart()
            follow_advice(site, warning)
            assert_open(site, 5432)


def test_the_rules_for_forwarded_packets_still_see_the_interface_of_the_client(site: Site) -> None:
    start(site, filter_published_ports=True)
    run_container(site, "web", *PUBLISHED)
    with serving(site.namespace_of("web"), 80):
        for family in ("ip", "ip6"):
            site.run(f"nft add rule {family} ishmael user iifname cable0 ct state new drop")
        assert_closed(site, 8080)
        for family in ("ip", "ip6"):
            site.run(f"nft flush chain {family} ishmael user")
            site.run(f"{family}tables -I DOCKER-USER -i cable0 -m conntrack --ctstate NEW --ctorigdstport 5432 -j DROP")
        assert_closed(site, 5432)
        assert_open(site, 8080)


HAND_WRITTEN = """
table inet filter {
    chain marks { type filter hook prerouting priority mangle; meta mark set ct mark; }
    chain input {
        type filter hook input priority 0; policy drop;
        ct state established,related accept; iif lo accept; meta l4proto ipv6-icmp accept
        iifname { cable0, vpn0 } meta l4proto { tcp, udp } th dport 8080 accept
    }
}
"""


def test_a_hand_written_ruleset_decides_while_the_engine_is_down_and_for_held_ports(site: Site) -> None:
    site.run(f"nft '{HAND_WRITTEN}'; sysctl -q net.ipv4.conf.all.rp_filter=1")
    start(site, filter_published_ports=True, userland_proxy=False)
    run_container(site, "web", "--label", "ishmael.hold-ports=2m", *PUBLISHED)
    with serving(site.namespace_of("web"), 80), socket_in(site.outside) as connection:
        connection.connect((HOST_ADDRESS, 8080))
        site.host.kill()
        assert_open(site, 8080)
        assert_closed(site, 5432)
        site.run("nft list ruleset >/run/saved; nft flush ruleset; nft -f /run/saved")
        site.host.start()
        assert ask(connection) == OUTSIDE_ADDRESS
        with tunnel(site):
            assert seen_as(site.outside, "10.8.0.1", 8080, timeout_s=DEADLINE_S) == "10.8.0.2"
            assert not seen_as(site.outside, "10.8.0.1", 5432)
        site.run("ip link set lo down; ip link set lo up")
        site.host.wait_for(lambda: site.run("ip route show table all").count("encap bpf") == 2)
        assert_open(site, 8080)

    site.host.cli("stop", "web")
    with socket_in(site.outside) as waiting:
        waiting.setblocking(False)
        waiting.connect_ex((HOST_ADDRESS, 8080))
        site.host.cli("start", "web")
        with serving(site.namespace_of("web"), 80):
            waiting.settimeout(DEADLINE_S)
            assert ask(waiting) == OUTSIDE_ADDRESS


@contextlib.contextmanager
def tunnel(site: Site) -> Iterator[None]:
    """Connect the two hosts with interfaces that have no Ethernet header, like those of a VPN."""
    with contextlib.ExitStack() as stack:
        ends = []
        for namespace in (f"/run/netns/{site.host.name}", site.outside):
            with standing_in(os.path.basename(namespace)):
                ends.append(stack.enter_context(open("/dev/net/tun", "r+b", buffering=0)))
            fcntl.ioctl(ends[-1], _TUNSETIFF, struct.pack("16sH22x", b"vpn0", _TUN_WITHOUT_HEADER))
        site.run("ip address add 10.8.0.1/24 dev vpn0; ip link set vpn0 up")
        run_outside(site, "ip address add 10.8.0.2/24 dev vpn0; ip link set vpn0 up")
        is_closed = threading.Event()

        def carry() -> None:
            while not is_closed.is_set():
                for end in select(ends, [], [], 0.05)[0]:
                    ends[1 - ends.index(end)].write(end.read(2000))

        carrier = threading.Thread(target=carry)
        carrier.start()
        stack.callback(carrier.join)
        stack.callback(is_closed.set)
        yield


JAIL = """
[DEFAULT]
backend = polling
ignoreself = false
usedns = no
[sshd]
enabled = false
[web]
enabled = true
filter = web
logpath = /var/log/web.log
port = 8080
maxretry = 1
"""


def test_fail2ban_bans_a_client_with_its_default_action(site: Site) -> None:
    if not (PACKAGES / "usr/bin/fail2ban-server").exists():
        pytest.skip("no fail2ban: run scripts/fetch-tools.sh")
    start(site, filter_published_ports=True)
    run_container(site, "web", *PUBLISHED)
    (site.host.root / "jail").write_text(JAIL)
    site.run(f"cp {site.host.root}/jail /etc/fail2ban/jail.local; : >/var/log/web.log; mkdir /run/fail2ban")
    site.run("printf '[Definition]\\nfailregex = login failed from <HOST>\\n' >/etc/fail2ban/filter.d/web.conf")
    site.run("printf '[Definition]\\ndbfile = :memory:\\nallowipv6 = yes\\n' >/etc/fail2ban/fail2ban.local")
    with serving(site.namespace_of("web"), 80), subprocess.Popen(site.host.command("fail2ban-server", "-f")) as server:
        try:
            client = seen_as(site.outside, HOST_ADDRESS, 8080, timeout_s=DEADLINE_S)

            def fails_until_banned() -> bool:
                site.run(f"echo $(date -Is) login failed from {client} >>/var/log/web.log")
                return not seen_as(site.outside, HOST_ADDRESS, 8080) and client in site.run("nft list ruleset")

            site.host.wait_for(fails_until_banned)
            assert seen_as(site.outside, HOST_ADDRESS6, 8080, timeout_s=DEADLINE_S), "other clients are served"
        finally:
            server.terminate()
        server.wait(DEADLINE_S)
        assert_open(site, 8080)


def test_an_existing_installation_keeps_its_ports_open_and_names_them_until_the_user_decides(site: Site) -> None:
    site.run(f"ufw --force enable; ufw allow 8080; ufw allow from {OUTSIDE_ADDRESS6} to any port 5432 proto udp")
    start(site)
    assert run_container(site, "web", *PUBLISHED, "-p", "127.0.0.1:9090:80") == ""
    with serving(site.namespace_of("web"), 80):
        assert_open(site, 5432)
        (condition,) = site.host.wait_for(lambda: conditions(site))
        assert "although ufw closes them: 5432/tcp of web, 5432/udp of web (" in condition
        site.host.wait_for(lambda: "condition_raised" in site.host.out("events", "--since", "1", "--until", "0s"))
        configure(site, filter_published_ports=False)
        site.host.restart()
        site.host.wait_for(lambda: "condition_cleared" in site.host.out("events", "--since", "1", "--until", "0s"))
        assert conditions(site) == []
        assert_open(site, 5432)

        site.host.stop()
        for family in ("ip", "ip6"):  # Version 0.8.0 does not have these sets.
            site.run(f"nft 'delete set {family} ishmael ports_any; delete set {family} ishmael ports_at'")
        configure(site, filter_published_ports=True)
        site.host.start()
        assert_open(site, 8080)
        assert not seen_as(site.outside, HOST_ADDRESS, 5432)


def test_ufw_decides_about_the_routing_mesh(site: Site) -> None:
    site.run("ufw --force enable")
    start(site, filter_published_ports=True)
    site.host.cli("swarm", "init", "--advertise-addr", HOST_ADDRESS)
    service = ("service", "create", "-d", "--no-resolve-image", "--stop-signal", "KILL", "--name", "web")
    warning = site.host.cli(*service, "-p", "8080:80", "-p", "8080:80/udp", "busybox", "httpd", "-f", "-p", "81").stderr
    assert "On this node, ufw closes the published ports 8080/tcp, 8080/udp" in warning
    task = site.host.wait_for(lambda: site.host.out("ps", "-q"))
    with serving(site.namespace_of(task), 80):
        site.host.wait_for(lambda: seen_as(f"/run/netns/{site.host.name}", "127.0.0.1", 8080))
        assert_closed(site, 8080)
        follow_advice(site, warning)
        site.host.wait_for(lambda: seen_as(site.outside, HOST_ADDRESS6, 8080) == OUTSIDE_ADDRESS6)
        assert_open(site, 8080)
        site.run("ufw delete allow 8080/tcp; ufw delete allow 8080/udp")
        assert_closed(site, 8080)
    configure(site)
    site.host.restart()
    (condition,) = site.host.wait_for(lambda: conditions(site))
    assert "8080/tcp of the routing mesh" in condition


@pytest.mark.parametrize("firewall", ["", "ufw", "firewalld"])
def test_a_new_installation_filters_ports_if_a_firewall_is_active(site: Site, firewall: str) -> None:
    with site.host.firewalld() if firewall == "firewalld" else contextlib.nullcontext():
        if firewall == "ufw":
            site.run("ufw --force enable")
        script = f"""
            mount -t tmpfs none /var/lib; rm -rf /etc/ishmael; mkdir /run/bin; ln -s /bin/true /run/bin/getent
            ln -s /bin/true /run/bin/systemctl; PATH=/run/bin:$PATH sh {ROOT}/deploy/lifecycle installed"""
        output = site.run(script)
    settings = json.loads(site.run("cat /etc/ishmael/daemon.json"))
    assert settings.get("filter-published-ports") is (True if firewall else None)
    assert (f"only if {firewall} allows it" in output) == bool(firewall)
