"""Compose is the judge of the containers that `docker upgrade --all` creates."""

from pathlib import Path

import pytest

from tests.support.upgrade.likeness import differences, settings_of
from tests.support.upgrade.shared_host import SharedHost, shared_host

pytestmark = [pytest.mark.root, pytest.mark.slow]
SECOND_NS = 10**9
RELEASES = {
    "1": {
        "Env": ["PATH=/bin", "RELEASE=1", "ONLY_OLD=1", "SAME=1"],
        "Volumes": {"/kept": {}},
        "ExposedPorts": {"81/tcp": {}},
        "Healthcheck": {"Test": ["CMD", "true"], "Interval": SECOND_NS // 4},
    },
    "2": {
        "Env": ["PATH=/bin", "RELEASE=2", "ONLY_NEW=1", "SAME=2"],
        "Cmd": ["sleep", "2000"],
        "Volumes": {"/kept": {}, "/added": {}},
        "User": "1000",
        "WorkingDir": "/tmp",
        "Healthcheck": {"Test": ["CMD", "ls"], "Interval": SECOND_NS // 2, "Retries": 9},
    },
}


def project(host: SharedHost) -> dict:
    def service(**settings: object) -> dict:
        return {"image": host.image, "stop_signal": "SIGKILL", "restart": "always", **settings}

    app = service(
        environment={"SAME": "1", "EMPTY": ""},
        labels={"traefik.key": "value"},
        ports=["127.0.0.1:18080:80"],
        volumes=["data:/data", "/anonymous", "./folder:/folder:ro"],
        tmpfs=["/scratch"],
        networks={"default": {"aliases": ["web"]}, "back": {"ipv4_address": "10.77.0.9"}},
        depends_on={"db": {"condition": "service_healthy"}, "job": {"condition": "service_completed_successfully"}},
        configs=[{"source": "motd", "target": "/etc/deep/motd", "uid": "1000", "mode": 0o400}],
        logging={"options": {"max-size": "1m"}},
        mem_limit="64m",
        extra_hosts=["other:10.0.0.1"],
    )
    return {
        "services": {
            "app": app,
            "db": service(user="0", command="sleep 3000", hostname="db", healthcheck={"retries": 2}, scale=2),
            "job": service(entrypoint="true", restart="no"),
            "guest": service(image="busybox", command="sleep 1000", network_mode="service:app", volumes_from=["app"]),
        },
        "volumes": {"data": {}},
        "networks": {"back": {"ipam": {"config": [{"subnet": "10.77.0.0/24"}]}}},
        "configs": {"motd": {"content": "hello"}},
    }


@pytest.mark.parametrize("is_current", [True, False], ids=["current Compose", "Compose of Debian"])
def test_the_timer_creates_what_compose_would(tmp_path: Path, is_current: bool) -> None:
    with shared_host(tmp_path, "--upgrade-observation=1", is_current=is_current) as host:
        engine = host.engine

        def deploy(release: str) -> None:
            host.publish(release, **RELEASES[release])
            engine.cli("pull", host.image)
            host.run("shop", "compose", "up", "-d")

        def observe() -> dict:
            names = engine.out("ps", "-a", "--format={{.Names}}").split()
            files = "stat -c '%u %a' /etc/deep/motd; cat /etc/deep/motd /kept/rows /anonymous/rows"
            seen = engine.out("exec", "-u0", "shop-app-1", "sh", "-c", files)
            return settings_of({name: engine.json(f"/containers/{name}/json") for name in names}) | {"files": seen}

        def begin() -> None:
            deploy("1")
            engine.cli("exec", "shop-app-1", "sh", "-c", "echo 100 | tee /kept/rows /anonymous/rows")

        engine.load_busybox()
        host.write("shop/compose.yaml", project(host))
        begin()
        host.publish("2", **RELEASES["2"])
        assert "shop was updated" in host.night()
        ours, ids = observe(), set(host.starts())
        host.run("shop", "compose", "up", "-d")
        replaced = set(host.starts()) - ids
        assert replaced <= {engine.json("/containers/shop-guest-1/json")["Id"]}

        host.run("shop", "compose", "down", "--volumes")
        begin()
        deploy("2")
        assert differences(ours, observe()) == {}
        assert (ours["shop-app-1 User"], ours["files"].split()[1:]) == ("1000", ["400", "hello100", "100"])
