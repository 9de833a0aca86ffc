"""`docker service` on a swarm of one."""

import base64
import json
import re
import shlex
import socket
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.commands.errors import error_of
from tests.support.engine import Engine, running_engine
from tests.support.guides import Guide
from tests.support.images import busybox_layer, image_of
from tests.support.network.neighbour_host import standing_in
from tests.support.plugins.servers import Stub
from tests.support.servers.registry import running_registry
from tests.support.services import HEALTHY, REMOVAL_S, ask, container, create, leftovers, remove_all, running, tasks

pytestmark = [pytest.mark.root, pytest.mark.core]


@pytest.fixture(scope="module")
def sockets() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


@pytest.fixture(scope="module")
def swarm(sockets: Path) -> Iterator[Engine]:
    with running_engine(
        "--node-generic-resource=GPU=a",
        "--node-generic-resource=GPU=b",
        f"--plugin-dir={sockets}",
    ) as engine:
        engine.add_uplink()
        engine.load_busybox()
        engine.cli("swarm", "init")
        yield engine


@pytest.fixture
def node(swarm: Engine) -> Iterator[Engine]:
    yield swarm
    remove_all(swarm, swarm)


@pytest.mark.slow
def test_a_credential_spec_is_stored_and_linux_rejects_its_tasks(node: Engine) -> None:
    """A config with the target Runtime is in use, and is no file."""
    config = node.post("/configs/create", {"Name": "account", "Data": "e30="})["ID"]
    create(node, "web", "--credential-spec=config://account", "--restart-condition=none")
    assert error_of(node, "web") == f'invalid --security-opt 2: "credentialspec=config://{config}"'
    assert tasks(node, "web", "rejected")
    service = node.json("/services/web")
    container_spec = service["Spec"]["TaskTemplate"]["ContainerSpec"]
    assert container_spec["Privileges"].pop("CredentialSpec") == {"Config": config, "File": "", "Registry": ""}
    assert container_spec["Configs"] == [{"Runtime": {}, "ConfigID": config, "ConfigName": "account"}]
    assert b"is in use" in node.request("DELETE", "/configs/account")[1]
    node.post("/services/create", {**service["Spec"], "Name": "plain"})
    assert node.json(f"/containers/{container(running(node, 'plain', 1)[0])}/json")["Mounts"] == []


@pytest.mark.slow
def test_each_task_gets_its_own_value_of_a_plugins_secret_and_no_log_has_it(node: Engine, sockets: Path) -> None:
    """A plugin that hangs or fails concerns only the tasks that need its answer."""
    mark, late = base64.b64encode(b"open-sesame-"), threading.Event()
    failures = {
        "denied": (b'HTTP/1.0 500 No\r\n\r\n{"Err": "sealed", "Value": "%s"}' % mark, "GetSecret: sealed"),
        "status": (b'HTTP/1.0 500 No\r\n\r\n{"Value": "%s"}' % mark, "status 500"),
        "garbled": (mark + b"\r\n\r\n", "no valid response"),
        "empty": ({}, "must be larger than 0"),
    }

    def answer(request: dict) -> object:
        if request["ServiceName"] in failures:
            late.wait(60)
            return failures[request["ServiceName"]][0]
        return {"Value": (mark + base64.b64encode(request["TaskID"].encode())).decode(), "DoNotReuse": True}

    assert node.request("POST", "/secrets/create", {"Name": "token", "Driver": {}})[0] == 400
    both = node.post("/secrets/create", {"Name": "both", "Driver": {"Name": "safe"}, "Data": "eA=="})
    node.cli("secret", "rm", both["ID"])
    node.cli("secret", "create", "--driver=safe", "--label=path=db", "token")
    assert node.json("/secrets/token")["Spec"]["Driver"] == {"Name": "safe"}
    create(node, "early", "--secret=token", "--restart-condition=none")
    assert 'plugin "safe" not found' in error_of(node, "early")
    with Stub("secretprovider", GetSecret=answer).serving(sockets / "safe.sock") as plugin:
        for name in failures:
            create(node, name, "--secret=token", "--restart-condition=none")
        create(node, "web", "--secret=token", "--replicas=2", "--publish=mode=host,target=53,protocol=udp")
        for task in running(node, "web", 2):
            assert node.out("exec", container(task), "cat", "/run/secrets/token") == f"open-sesame-{task['ID']}"
            request = next(request for request in plugin.asked("GetSecret") if request["TaskID"] == task["ID"])
            assert (request["SecretLabels"], request["NodeID"]) == ({"path": "db"}, task["NodeID"])
            assert request["ServiceEndpointSpec"] == {"Ports": [{"Protocol": 1, "TargetPort": 53, "PublishMode": 1}]}
        late.set()
        for name, (_, message) in failures.items():
            assert message in error_of(node, name)
    for file in (node.log, *node.data_root.glob("*.db*"), *node.data_root.glob("cluster/*.db*")):
        assert not re.search(b"open-sesame|" + mark, file.read_bytes()), file


def test_a_service_is_created_scaled_updated_and_rolled_back(node: Engine) -> None:
    create(node, "web", "-e", "VERSION=one-of-a-kind", "--update-monitor", "1ms", "--rollback-monitor", "1ms")
    (first,) = running(node, "web", 1)
    assert node.out("ps", "--format", "{{.Names}}") == f"web.1.{first['ID']}"
    node.cli("service", "scale", "web=2")
    assert first["ID"] in [task["ID"] for task in running(node, "web", 2)]
    node.cli("service", "update", "--env-add", "VERSION=2", "web")
    assert [task["Spec"]["ContainerSpec"]["Env"] for task in running(node, "web", 2)] == [["VERSION=2"]] * 2
    node.cli("service", "rollback", "-d", "web")
    node.wait_for(lambda: node.json("/services/web")["UpdateStatus"]["State"] == "rollback_completed")
    assert node.out("service", "ls", "--format", "{{.Name}} {{.Replicas}}") == "web 2/2"
    assert len(node.out("service", "ps", "-q", "-f", "desired-state=shutdown", "web").split()) == 4
    assert "VERSION=one-of-a-kind" in node.out("service", "inspect", "--pretty", "web")
    events = ("events", "--since", "1", "--until", "0s", "-f", "type=service")  # The CLI rounds `0s` down to a second.
    node.wait_for(lambda: "replicas.new=2" in node.out(*events))
    assert not any(b"one-of-a-kind" in file.read_bytes() for file in node.data_root.glob("**/*.db*"))


@pytest.mark.slow
def test_a_task_gets_its_volume_from_a_plugin_that_nothing_has_used_yet(
    node: Engine, sockets: Path, tmp_path: Path
) -> None:
    answers = dict.fromkeys(("Create", "Mount", "Unmount", "Remove"), lambda _: {"Mountpoint": str(tmp_path)})
    with Stub("VolumeDriver", **answers).serving(sockets / "nas.sock"):
        mount = "src=share,dst=/data,volume-driver=nas"
        create(node, "job", "--mode", "replicated-job", "--mount", mount, script="touch /data/file")
        node.wait_for((tmp_path / "file").exists)
        remove_all(node, node)
        node.cli("volume", "rm", "share")


def test_the_hostname_of_a_task_has_only_its_address_on_the_overlay_network(node: Engine) -> None:
    """Scripts for Redis clusters announce the output of `hostname -i`."""
    node.cli("network", "create", "-d", "overlay", "--subnet", "10.9.0.0/24", "announced")
    create(node, "member", "--network", "announced", "--hostname", "me")
    (task,) = running(node, "member", 1)
    (line,) = node.out("exec", container(task), "grep", "-w", "me", "/etc/hosts").splitlines()
    assert line.startswith("10.9.0.")


def test_the_arguments_and_container_labels_of_a_service_are_in_no_log(node: Engine) -> None:
    script = "echo open-sesame-1 >/tmp/argument; exec sleep 999"
    options = ("--container-label=key=open-sesame-2", "--health-cmd=true open-sesame-3", "--health-interval=1s")
    node.cli("service", "create", "-d", "--name=web", "--no-resolve-image", *options, "busybox", "sh", "-c", script)
    (task,) = running(node, "web", 1)
    assert node.out("exec", container(task), "cat", "/tmp/argument") == "open-sesame-1"
    assert node.json(f"/containers/{container(task)}/json")["Config"]["Labels"]["key"] == "open-sesame-2"
    assert node.json("/services/web")["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"] == ["sh", "-c", script]

    node.cli("service", "update", "-d", "--no-resolve-image", "--replicas=2", "web")
    assert task["ID"] in {other["ID"] for other in running(node, "web", 2)}
    logs = [path for path in node.data_root.rglob("*.db*") if path.is_file()]
    assert any(b"service.created" in path.read_bytes() for path in logs)
    assert [path for path in logs if b"open-sesame" in path.read_bytes()] == []


def test_options_templates_secrets_and_configs_reach_the_container(node: Engine) -> None:
    node.cli("secret", "create", "key", "-", data="hush")
    node.cli("config", "create", "--template-driver", "golang", "ini", "-", data='{{secret "key"}}-{{env "WHO"}}')
    flags = """--secret src=key,uid=65534,mode=0400 --config src=ini,target=/etc/ini --hostname h{{.Task.Slot}}
        -e WHO={{.Service.Name}} --mount type=volume,src=v{{.Task.Slot}},dst=/data --mount type=tmpfs,dst=/tmp -u 65534
        --limit-memory 64m --limit-cpu 0.5 --limit-pids 50 --generic-resource GPU=1 --read-only --host db:10.1.1.1
        --cap-drop ALL --sysctl net.core.somaxconn=77 --ulimit nofile=99 --group 5 --dns-search example.test -w /data
        --publish mode=host,target=80 --log-driver local --stop-grace-period 1s"""
    create(node, "all", *flags.split())
    (task,) = running(node, "all", 1)
    script = """cat /etc/ini; echo; stat -c '%u %a' /run/secrets/key; stat -fc %T /run/secrets/key; hostname; pwd; id -G
        echo $DOCKER_RESOURCE_GPU; ulimit -n; cat /proc/sys/net/core/somaxconn; grep -w db /etc/hosts"""
    assert (
        node.out("exec", container(task), "sh", "-c", script).split()
        == "hush-all 65534 400 tmpfs h1 /data 65534 5 a 99 77 10.1.1.1 db".split()
    )
    host = node.json(f"/containers/{container(task)}/json")["HostConfig"]
    assert (host["Memory"], host["NanoCpus"], host["PidsLimit"], host["Mounts"][0]["Source"]) == (
        64 << 20,
        5e8,
        50,
        "v1",
    )
    node.wait_for(lambda: ask(node.name, "127.0.0.1", task["Status"]["PortStatus"]["Ports"][0]["PublishedPort"]))
    assert "/run/secrets" not in node.out("inspect", container(task))
    assert "hush" not in node.out("cp", f"{container(task)}:/run", "-") + node.out(
        "cp", f"{container(task)}:/etc/ini", "-"
    )
    shared_memory = node.cli("run", "--rm", "--ipc=host", "busybox", "grep", "-rs", "hush", "/dev/shm", check=False)
    assert shared_memory.stdout == ""
    assert "ini" not in node.out("run", "--rm", "--volumes-from", container(task), "busybox", "ls", "/etc").split()
    assert "in use by the following service: all" in node.cli("secret", "rm", "key", check=False).stderr


@pytest.mark.slow
def test_a_task_runs_only_when_it_is_healthy_and_is_replaced_when_it_is_not(node: Engine) -> None:
    create(
        node, "sick", *HEALTHY, "--health-cmd", "test -e /well", "--health-interval", "100ms", "--restart-delay", "0s"
    )
    name = node.wait_for(lambda: node.out("ps", "-q"))
    node.wait_for(lambda: tasks(node, "sick", "starting"))
    node.cli("exec", name, "touch", "/well")
    running(node, "sick", 1)
    node.cli("exec", name, "rm", "/well", check=False)
    assert "unhealthy container" in error_of(node, "sick")
    node.wait_for(lambda: tasks(node, "sick", "starting"))


def test_an_unhealthy_task_gets_no_requests_during_its_grace_period(node: Engine) -> None:
    create(
        node,
        "sick",
        *HEALTHY,
        *"--health-interval 100ms -p 8080:80 --restart-condition none --stop-signal WINCH".split(),
        "--stop-grace-period=1h",
    )
    name = container(*running(node, "sick", 1))
    node.wait_for(lambda: ask(node.name, "127.0.0.1", 8080))
    node.cli("exec", name, "rm", "/tmp/up")
    node.wait_for(lambda: not ask(node.name, "127.0.0.1", 8080))
    node.cli("kill", name)


def test_a_job_runs_to_its_end_and_has_logs(node: Engine) -> None:
    node.cli(
        *"service create --name job --mode replicated-job --replicas 3 -e N={{.Task.Slot}} busybox sh -c".split(),
        "echo $N",
    )
    assert "(3/3 completed)" in node.out("service", "ls")
    assert sorted(node.out("service", "logs", "--raw", "job").split()) == ["0", "1", "2"]
    assert node.out("service", "logs", tasks(node, "job")[1]["ID"]).endswith("| 1")


@pytest.mark.slow
def test_service_ps_says_why_a_task_does_not_run(node: Engine) -> None:
    node.cli("service", "create", "-d", "--name", "image", "127.0.0.1:1/none")
    create(node, "place", "--constraint", "node.role==worker")
    create(node, "path", "--mount", "type=bind,src=/no/such,dst=/x")
    node.cli("network", "create", "-d", "overlay", "--subnet", "192.0.2.0/25", "lan")
    create(node, "route", "--network", "lan")
    with standing_in(node.name), socket.create_server(("", 8099)):
        create(node, "port", "-p", "8099:80")
        assert error_of(node, "port") == "cannot publish port 8099/tcp on this node: address already in use"
    assert "refused" in error_of(node, "image")
    assert error_of(node, "place") == "no suitable node (scheduling constraints not satisfied on 1 node)"
    assert "/no/such" in error_of(node, "path")
    assert "overlaps the node's route to 192.0.2.0/24" in error_of(node, "route")


@pytest.mark.slow
def test_registry_credentials_reach_the_node_encrypted(node: Engine, tmp_path: Path) -> None:
    with standing_in(node.name), running_registry(tmp_path, users={"ann": "open-sesame"}) as registry:
        image = f"{registry.address}/private:1"
        registry.push("private", "1", image_of(busybox_layer(), Cmd=["/bin/true"]))
        node.cli("login", "-u", "ann", "--password-stdin", registry.address, data="open-sesame")
        node.cli("service", "create", "--name", "private", "--mode", "global-job", "--with-registry-auth", image)
    assert "@sha256:" in tasks(node, "private", "complete")[0]["Spec"]["ContainerSpec"]["Image"]
    assert not any(b"open-sesame" in file.read_bytes() for file in node.data_root.glob("**/*.db*"))


def test_the_engine_records_the_digest_for_old_clients(node: Engine, tmp_path: Path) -> None:
    with standing_in(node.name), running_registry(tmp_path) as registry:
        registry.push("here", "latest", image_of(busybox_layer()))
        for name in ("here", "absent"):
            template = {"ContainerSpec": {"Image": f"{registry.address}/{name}"}}
            spec = {"Name": name, "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 0}}}
            _, answer = node.request("POST", "/v1.29/services/create", spec)
            assert ("Warnings" in json.loads(answer)) == (name == "absent")
            assert (":latest@sha256:" in node.out("service", "inspect", name)) == (name == "here")


@pytest.mark.slow
def test_a_guest_is_connected_again_with_other_settings(node: Engine) -> None:
    node.cli("network", "create", "-d", "overlay", "--attachable", "--subnet", "10.8.0.0/24", "again")
    node.cli("create", "--name", "guest", "--network", "again", "busybox", "sleep", "999")
    connect = ("network", "connect", "again", "guest")
    assert "with other addresses" in node.cli(*connect, "--ip=10.8.0.9", check=False).stderr
    node.cli(*connect, "--alias=new")
    node.cli("start", "guest")
    assert "10.8.0.2" in node.out("exec", "guest", "nslookup", "-type=a", "new.")
    assert "guest is already attached" in node.cli(*connect, check=False).stderr
    node.cli("network", "disconnect", "again", "guest")
    node.cli(*connect, "--ip=10.8.0.9")
    assert "10.8.0.9" in node.out("exec", "guest", "ip", "address")
    node.cli("rm", "-f", "guest")


def test_services_use_networks_of_local_drivers(node: Engine) -> None:
    node.cli("network", "create", "--config-only", "--subnet", "172.30.9.0/24", "here")
    node.cli("network", "create", "--scope", "swarm", "--config-from", "here", "each")
    create(node, "local", "--network", "each")
    create(node, "onhost", "--network", "host")
    assert "172.30.9.2" in node.out("exec", container(running(node, "local", 1)[0]), "ip", "address")
    node.wait_for(lambda: ask(node.name, "127.0.0.1", 80))
    assert "is in use by service" in node.cli("network", "rm", "each", check=False).stderr


def test_the_ingress_network_can_be_replaced(node: Engine) -> None:
    node.cli("network", "rm", "ingress", data="y\n")
    assert "no ingress network is present" in node.cli("service", "create", "-p", "80", "busybox", check=False).stderr
    node.cli("network", "create", "-d", "overlay", "--ingress", "entry")
    create(node, "any", "-p", "80")
    node.wait_for(lambda: ask(node.name, "127.0.0.1", 30000))
    node.wait_for(lambda: ask(node.name, "::1", 30000))
    node.cli("network", "prune", "-f")
    assert node.out("network", "ls", "-f", "scope=swarm", "--format", "{{.Name}}") == "entry"


@pytest.mark.slow
def test_a_node_that_leaves_keeps_nothing_but_its_plain_containers(node: Engine) -> None:
    node.cli("network", "create", "-d", "overlay", "--attachable", "net")
    create(node, "web", "--network", "net", "-p", "8080:80")
    running(node, "web", 1)
    node.cli("run", "-d", "--name", "plain", "--network", "net", "busybox", "sleep", "999")
    node.cli("swarm", "leave", "--force")
    assert leftovers(node) == ["/plain"]
    node.cli("rm", "-f", "plain")
    node.cli("swarm", "init")


@pytest.mark.slow
def test_the_page_for_users_works_as_it_is_written(node: Engine, tmp_path: Path) -> None:
    node.cli("swarm", "leave", "--force")
    with Guide("guides/swarm.md", tmp_path) as guide:
        output = guide.run(node)
    assert "good morning" in output
    assert "| serving" in output
    node.cli("swarm", "init")


@pytest.mark.slow
def test_a_service_with_only_a_published_port_shows_where_it_answers(node: Engine) -> None:
    """Prometheus joins these addresses with the published port."""
    node.cli("service", "create", "-d", "--name", "scraped", "-p", "9100:80", "busybox", "sleep", "1000")
    task = node.wait_for(lambda: next((task for task in node.json("/tasks") if task.get("NodeID")), None))
    ingress, address = node.json("/networks/ingress")["Id"], node.json("/info")["Swarm"]["NodeAddr"] + "/32"
    assert node.json("/services/scraped")["Endpoint"]["VirtualIPs"] == [{"NetworkID": ingress, "Addr": address}]
    [attachment] = task["NetworksAttachments"]
    assert (attachment["Network"]["ID"], attachment["Addresses"]) == (ingress, [address])


@pytest.mark.slow
def test_undo_and_rollback_say_what_to_do_with_a_stack(node: Engine) -> None:
    install_cli_plugins(node)
    web = {"image": "busybox", "working_dir": "/site-4321", "deploy": {"replicas": 0}}
    stack = json.dumps({"version": "3.8", "services": {"web": web}})
    node.cli("stack", "deploy", "--resolve-image", "never", "-c", "-", "shop", data=stack)
    for options in ((), ("--list",)):
        refusal = node.cli("rollback", *options, "shop", check=False).stderr
        assert "shop is a stack of the swarm: run `docker service rollback SERVICE`" in refusal
    node.cli("stack", "rm", "shop")
    refusal = node.cli("undo", check=False).stderr
    commands = dict(re.findall(r"(\w+ \w+) cannot be restored: [^`]*`replay ([^`]*)`", refusal))
    assert commands.keys() >= {"service shop_web", "network shop_default"}, refusal
    assert "4321" in node.replay(*commands["service shop_web"].split()).stdout
    assert "shop_default" in node.replay(*commands["network shop_default"].split()).stdout


@pytest.mark.slow
def test_following_the_logs_of_a_task_ends_with_it(node: Engine) -> None:
    script = "echo first; until test -e /end; do sleep 0.05; done; echo last"
    create(node, "once", "--restart-condition=none", script=script)
    (task,) = running(node, "once", 1)
    with node.answering("GET", f"/tasks/{task['ID']}/logs?stdout=1&follow=1") as response:
        received = b""
        while b"first" not in received:
            byte = response.read(1)
            assert byte, received
            received += byte
        node.touch_to_exit(container(task), "/end")
        assert b"last" in response.read()
    assert node.out("service", "logs", "-f", "--raw", task["ID"]).split() == ["first", "last"]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["replicated", "global"])
@pytest.mark.parametrize("order", ["stop-first", "start-first"])
def test_a_service_comes_back_on_restored_data_if_the_advice_is_followed(node: Engine, mode: str, order: str) -> None:
    install_cli_plugins(node)
    volume = f"{mode}-{order}"
    flags = (f"--mode={mode}", f"--update-order={order}", "--update-monitor=1ms", "--restart-condition=on-failure")
    create(node, "db", *flags, f"--mount=src={volume},dst=/data")
    before = container(running(node, "db", 1)[0])
    node.cli("exec", before, "sh", "-c", "seq 100 >/data/rows")
    node.cli("snapshot", "create", "--name", "monday", volume)
    node.cli("exec", before, "rm", "/data/rows")
    restore = ("snapshot", "restore", f"{volume}@monday")
    stop, resume = re.findall(r"`docker (.+?)`", node.cli(*restore, check=False).stderr)

    node.cli(*shlex.split(stop))
    node.wait_for(lambda: node.cli(*restore, check=False).returncode == 0, REMOVAL_S)
    node.cli(*shlex.split(resume.replace("=N", "=1")), "--detach")
    assert node.out("exec", container(running(node, "db", 1)[0]), "grep", "-c", ".", "/data/rows") == "100"
