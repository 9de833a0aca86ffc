"""Containers work beside the real ufw, firewalld and iptables, which run on a host of their own."""

import contextlib
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.network.echo import socket_in
from tests.support.network.neighbour_host import HOST_ADDRESS, OUTSIDE_ADDRESS
from tests.support.network.site import WORKING, Site, connects, new_site, start

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture
def site() -> Iterator[Site]:
    with new_site() as site:
        yield site


def test_ufw_and_the_chain_docker_user(site: Site) -> None:
    site.run("ufw --force enable")
    start(site)
    site.wait_until_working()
    for script in ("ufw reload", "ufw disable; ufw default reject routed; ufw --force enable"):
        site.run(script)
        site.wait_until_working()
    rule = "DOCKER-USER -i cable0 -m conntrack --ctstate NEW -j DROP"
    site.run(f"iptables -I {rule}")
    assert site.paths() == {**WORKING, "published": False}
    site.host.restart()
    assert site.paths() == {**WORKING, "published": False}
    site.run(f"iptables -D {rule}; ufw default deny routed")
    assert (site.host.maintain("doctor").returncode, site.firewall_warnings()) == (0, [])
    site.tear_down()
    rules = site.run("nft list ruleset").lower()
    assert ("ishmael" in rules, "docker" in rules, "ufw-before-forward" in rules) == (False, False, True)


def test_a_migration_disables_the_rules_that_a_stopped_docker_has_left(site: Site) -> None:
    start(site)
    site.run("""
        iptables -N DOCKER-FORWARD; iptables -A DOCKER-FORWARD -i cable0 -m conntrack --ctstate NEW -j DROP
        iptables -I FORWARD 2 -j DOCKER-FORWARD
        iptables -A DOCKER-USER -p tcp --dport 9000 -j DROP
        nft 'table ip docker-bridges {
            chain forward { type filter hook forward priority 0; iifname cable0 ct state new drop; }
        }'
    """)
    assert site.paths() == {**WORKING, "outgoing": False, "published": False}
    script = "from engine.drivers.linux.network.docker_leftovers import disable_firewall; disable_firewall()"
    site.host.in_namespace(sys.executable, "-c", script)
    assert site.paths() == {**WORKING, "outgoing": False}


def test_a_saved_rule_of_docker_that_opens_a_port_of_a_container_is_reported(site: Site) -> None:
    start(site)
    site.run("""
        iptables -N DOCKER; iptables -t nat -N DOCKER; iptables -t nat -A PREROUTING -j DOCKER
        iptables -t nat -A DOCKER -p tcp --dport 8082 -j DNAT --to-destination 172.31.0.2:81
        iptables -t nat -A DOCKER -p tcp --dport 8081 -j DNAT --to-destination 172.30.0.80:81
    """)
    site.host.wait_for(lambda: connects(site.outside, HOST_ADDRESS, 8081))
    (warning,) = site.host.wait_for(site.firewall_warnings)
    assert "172.30.0.80" in warning, "the first rule could be one of a Docker that runs beside the engine"
    site.run(warning.partition("run: ")[2])
    assert not connects(site.outside, HOST_ADDRESS, 8081)
    site.host.wait_for(lambda: not site.firewall_warnings())


@pytest.mark.parametrize("header", ["flush ruleset\n", ""], ids=["replaced", "added"])
def test_iptables_works_after_nft_has_loaded_a_saved_ruleset(site: Site, header: str) -> None:
    start(site)
    saved = site.host.root / "nftables.conf"
    saved.write_text(header + site.run("nft list ruleset"))
    site.run(f"nft -f {saved}; iptables -P FORWARD DROP")
    site.host.wait_for(lambda: "COMMIT" in site.run("iptables-save -t filter || true"))
    site.run("iptables -F FORWARD")
    site.wait_until_working()


def test_firewalld(site: Site) -> None:
    config = site.host.root / "daemon.json"
    config.write_text('{"filter-published-ports": false}')
    site.host.flags = ("--config-file", str(config))
    start(site)
    with site.host.firewalld():
        site.wait_until_working()
        site.run("firewall-cmd --reload")
        site.wait_until_working()
    with site.host.firewalld():
        site.wait_until_working()
        site.host.cli("rm", "-f", "web", "sibling", "other")
        site.host.cli("network", "rm", "yard")
        site.start_containers()
        assert site.paths()["outgoing"], "a new network must work at once"
        assert (site.host.maintain("doctor").returncode, site.firewall_warnings()) == (0, [])
        site.tear_down()
        assert "ishmael" not in site.run("nft list ruleset; ls -R /etc/firewalld | grep -v '.old$'").lower()


@pytest.mark.parametrize("is_engine_down", [False, True])
def test_flows_that_began_without_the_rules_are_judged_when_they_are_back(site: Site, is_engine_down: bool) -> None:
    start(site)
    site.wait_until_working()
    process = site.host.process
    assert process is not None
    with contextlib.ExitStack() as stack:
        allowed = stack.enter_context(socket_in(site.outside))
        allowed.connect((HOST_ADDRESS, 8080))
        intruders = [stack.enter_context(socket_in(place)) for place in (site.outside, site.namespace_of("other"))]
        sender = stack.enter_context(socket_in(site.namespace_of("web"), socket.SOCK_DGRAM))
        receiver = stack.enter_context(socket_in(site.outside, socket.SOCK_DGRAM))
        receiver.bind((OUTSIDE_ADDRESS, 9000))

        def source_of_datagram() -> str:
            sender.sendto(b"alive", (OUTSIDE_ADDRESS, 9000))
            return str(receiver.recvfrom(16)[1][0])

        if is_engine_down:
            site.host.stop()
        process.send_signal(signal.SIGSTOP)
        try:
            site.run(
                "nft 'flush ruleset; table inet own { chain in { type filter hook input priority 0; ct state new; }; }'"
            )
            for intruder in intruders:
                intruder.connect(("172.30.0.80", 81))
            assert source_of_datagram() == "172.30.0.80"
        finally:
            process.send_signal(signal.SIGCONT)
        if is_engine_down:
            site.host.start()
        site.host.wait_for(lambda: source_of_datagram() == HOST_ADDRESS)
        site.wait_until_working()
        for connection in (*intruders, allowed):
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert allowed.recv(4) == b"HTTP"
        assert select.select(intruders, [], [], 0.2)[0] == []


def test_the_firewall_copes_with_flushes_dockers_rules_and_hand_written_chains(site: Site) -> None:
    start(site)
    site.run("nft flush ruleset")
    site.host.cli("run", "--rm", "-p", "8081:80", "busybox", "true")
    site.wait_until_working()
    assert "policy drop" in site.run("nft list chain ip ishmael forward"), "the host must not become a router"

    # Docker 20.10 protects its containers only by the policy. For a moment, the neighbour plays one of them.
    site.run("ip link set cable0 down; ip link set cable0 name br-docker; ip link set br-docker up")
    site.run("iptables -N DOCKER; iptables -P FORWARD DROP")
    site.host.wait_for(lambda: not site.paths()["outgoing"])
    site.run("ip link set br-docker down; ip link set br-docker name cable0; ip link set cable0 up")
    site.wait_until_working()
    site.run("iptables -F; iptables -X")
    site.wait_until_working()
    if subprocess.run(site.host.command("iptables-legacy", "-P", "FORWARD", "DROP"), check=False).returncode == 0:
        site.host.restart()
        site.wait_until_working()

    site.run(
        "nft 'add table inet mine; add chain inet mine through { type filter hook forward priority 0; policy drop; }'"
    )
    (warning,) = site.host.wait_for(site.firewall_warnings)
    assert "inet mine through" in warning
    assert not site.paths()["outgoing"]
    doctor = site.host.maintain("doctor")
    assert (doctor.returncode, warning.partition("run: ")[2] in doctor.stdout) == (1, True)
    assert site.host.request("GET", "/health")[0] == 503
    site.run(warning.partition("run: ")[2])
    assert site.paths() == WORKING
    assert site.run("nft list chain inet mine through").count('ifname "vx-ingress" accept') == 2, "for the routing mesh"
    site.host.wait_for(lambda: not site.firewall_warnings())

    site.run("iptables -I FORWARD -j DROP")
    (warning,) = site.host.wait_for(site.firewall_warnings)
    assert not site.paths()["outgoing"]
    site.run(warning.partition("run: ")[2])
    assert site.paths() == WORKING
    site.host.wait_for(lambda: not site.firewall_warnings())

    site.run("nft delete table inet mine; iptables -D FORWARD -j DROP; iptables -P FORWARD ACCEPT")
    site.tear_down()
    assert site.run("nft list ruleset; sysctl -n net.ipv4.ip_forward") == "0\n"


def test_the_drop_policy_is_reported_when_it_overrules_a_vpn_server(site: Site) -> None:
    site.host.start()
    site.run("iptables -A FORWARD -i wg0 -o docker0 -j ACCEPT; iptables -A FORWARD -i wg0 -j ACCEPT")
    (warning,) = site.host.wait_for(site.firewall_warnings)
    assert "ip-forward-no-drop" in warning
    site.run("iptables -D FORWARD -i wg0 -j ACCEPT")
    site.host.wait_for(lambda: not site.firewall_warnings())


def test_the_drop_policy_is_reported_when_it_overrules_an_orchestrator_and_can_be_lifted(site: Site) -> None:
    site.host.start()
    site.run("iptables -N CNI-FORWARD; iptables -A CNI-FORWARD -s 172.26.64.2 -j ACCEPT")
    (warning,) = site.host.wait_for(site.firewall_warnings)
    assert "CNI-FORWARD" in warning
    assert "ip-forward-no-drop" in warning
    site.host.flags = ("--ip-forward-no-drop",)
    site.host.restart()
    assert "policy accept" in site.run("nft list chain ip ishmael forward")
    site.host.wait_for(lambda: not site.firewall_warnings())
