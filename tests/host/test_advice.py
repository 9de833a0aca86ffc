"""What messages and guides tell people to do, followed literally on a host with real programs and their data."""

import json
import re
from collections.abc import Iterator

import pytest

from tests.crash.stack import image_archive
from tests.host.steps import MARKS, package
from tests.support.guides import DOCS, read_steps
from tests.support.servers.systemd_host import SystemdHost, running_host

pytestmark = MARKS
IN_ISHMAEL = "export DOCKER_HOST=unix:///run/ishmael.sock; cd /srv/shop"


@pytest.fixture
def host() -> Iterator[SystemdHost]:
    """A host on which Ishmael runs beside Docker. Both have the image `shop`."""
    with running_host() as host:
        (host.root / "srv/shop.tar").write_bytes(image_archive())
        host.install(package(1))
        host.out(f"mkdir /srv/shop; docker load -i /srv/shop.tar; {IN_ISHMAEL}; docker load -i /srv/shop.tar")
        yield host


def write_project(host: SystemdHost, **db: object) -> None:
    service = {"image": "shop", "restart": "always", "volumes": ["./data:/data"], **db}
    host.write("/srv/shop/compose.yaml", json.dumps({"services": {"db": service}}))


def test_redis_keeps_its_keys_when_it_gets_a_log_as_the_guide_says(host: SystemdHost) -> None:
    paragraph = next(text for text in (DOCS / "guides/snapshots.md").read_text().split("\n\n") if "Redis" in text)
    turn_on, show, *awaited, flag = re.findall(r"`(.+?)`", paragraph)
    redis = {"expose": ["6379"], "healthcheck": {"test": "redis-cli -e ping", "interval": "1s"}}
    in_redis = f"{IN_ISHMAEL}; docker compose exec db"
    write_project(host, command="redis-server --dir /data", **redis)
    assert "appendonly" not in host.out(f"{IN_ISHMAEL}; docker compose up --wait")
    host.out(f"{in_redis} redis-cli eval \"for key = 1, 1000 do redis.call('set', key, 1) end\" 0")

    host.out(f"{in_redis} {turn_on}")
    for line in awaited:
        host.wait_until(f"{in_redis} {show} | grep {line}")
    write_project(host, command=f"redis-server --dir /data {flag}", **redis)
    host.out(f"{IN_ISHMAEL}; docker compose up --wait")
    assert host.out(f"{in_redis} redis-cli dbsize") == "1000"


def test_the_guide_brings_back_the_keys_of_an_emptied_redis(host: SystemdHost) -> None:
    steps = (DOCS / "guides/upgrade-the-engine.md").read_text().partition("that update has the keys")[2]
    show, stop, restore, start = re.findall(r"`(docker .+?)`", steps.partition("\n\n")[0])
    redis = {"healthcheck": {"test": "redis-cli -e ping", "interval": "1s"}}
    redis_cli = f"{IN_ISHMAEL}; docker compose exec db redis-cli"
    write_project(host, command="redis-server --dir /data", **redis)
    host.out(f"{IN_ISHMAEL}; docker compose up --wait")
    host.out(f"{redis_cli} eval \"for key = 1, 1000 do redis.call('set', key, 1) end\" 0; {redis_cli} save")
    host.out(f"{IN_ISHMAEL}; docker snapshot create --name deployment-1-20270101 ./data")  # as version 0.6 did
    write_project(host, command="redis-server --dir /data --appendonly yes", **redis)
    host.out(f"{IN_ISHMAEL}; docker compose up --wait")
    if host.out(f"{redis_cli} dbsize") != "0":
        pytest.skip("this version of Redis does not ignore dump.rdb")

    (snapshot,) = re.findall(r"\S+@deployment-\S+", host.out(f"{IN_ISHMAEL}; {show}"))
    host.out(f"{IN_ISHMAEL}; {stop}; {restore} {snapshot}")
    write_project(host, command="redis-server --dir /data", **redis)
    host.out(f"{IN_ISHMAEL}; {start}")
    host.wait_until(f"{redis_cli} dbsize | grep -x 1000")


def test_a_second_database_starts_on_dockers_folder_neither_by_request_nor_at_a_boot(host: SystemdHost) -> None:
    script = "[ -e /data/PG_VERSION ] || initdb /data; exec postgres -D /data -k /tmp"
    health = {"test": "pg_isready -h /tmp", "interval": "1s", "start_period": "10m"}
    write_project(host, command=["sh", "-c", script], user="nobody", stop_signal="INT", healthcheck=health)
    sql = "docker compose exec db psql -Ath /tmp postgres -c"
    add_rows = f"{sql} 'insert into orders select generate_series(1, 100)'"
    host.out("cd /srv/shop; install -d -o nobody data; docker compose up --wait")
    host.out(f"cd /srv/shop; {sql} 'create table orders (id int)'; {add_rows}")

    refusal = host.run(f"{IN_ISHMAEL}; docker compose up -d").stdout
    assert "Docker runs shop-db-1, of the same service, on /srv/shop/data" in refusal
    # A stop alone lasts only until the boot.
    host.out(f"cd /srv/shop; {add_rows}; docker compose stop; {IN_ISHMAEL}; docker compose up --wait; {add_rows}")
    host.reboot()
    host.wait_until(f"{IN_ISHMAEL}; docker inspect -f '{{{{.State.Error}}}}' shop-db-1 | grep 'Docker runs'")
    host.out(f"cd /srv/shop; docker compose up --wait; {add_rows}")

    host.out("\n".join((IN_ISHMAEL, *re.findall(r"`(docker .+?)`", refusal), "docker compose up --wait", add_rows)))
    host.reboot()
    host.wait_until(f"{IN_ISHMAEL}; {sql} 'select count(*) from orders' | grep -x 500")
    assert host.out("docker ps -q") == ""

    (turn_off,) = (step for step in read_steps(DOCS / "getting-started/install.md") if "compose stop" in step.text)
    host.out(f"{IN_ISHMAEL}\n{turn_off.text}\nunset DOCKER_HOST; docker compose up -d --force-recreate")
    host.reboot()
    host.wait_until(f"cd /srv/shop; {sql} 'select count(*) from orders' | grep -x 500")
    assert host.out(f"{IN_ISHMAEL}; docker ps -q") == ""


def test_after_a_trial_and_the_advice_of_migrate_compose_keeps_dockers_data(host: SystemdHost) -> None:
    write_project(host, command="sleep 9999", init=True, volumes=["/uploads"])
    host.out("cd /srv/shop; docker compose up -d; docker compose exec db touch /uploads/real")
    host.out(f"{IN_ISHMAEL}; docker compose up -d; docker compose stop")
    for command in re.findall(r"`(docker .+?)`", host.run("ishmaeld migrate --dry-run").stdout):
        host.out(command)
    host.out("ishmaeld migrate; cd /srv/shop; docker compose up -d")
    assert host.out("docker ps -a --format '{{.Names}}'; docker exec shop-db-1 ls /uploads") == "shop-db-1\nreal"


@pytest.mark.parametrize(
    ("page", "start"),
    [("guides/other-disks.md", "Stop the engine"), ("getting-started/move-from-docker.md", "| `volumes`, or another")],
)
def test_nothing_writes_to_the_old_disk_while_the_volumes_move(host: SystemdHost, page: str, start: str) -> None:
    advice = next(line for line in (DOCS / page).read_text().splitlines() if line.startswith(start))
    host.out(f"{IN_ISHMAEL}; docker run -d --init --name db --restart always -v db:/data shop sleep 9999")
    host.out(f"{IN_ISHMAEL}; docker exec db sh -c 'seq 100 >/data/rows'")
    add_rows = f"{IN_ISHMAEL}; docker exec db sh -c 'seq 100 >>/data/rows'"

    host.out("\n".join(re.findall(r"`((?:systemctl|ishmaeld) .+?)`", advice)))
    host.out("cp -aT /var/lib/ishmael/volumes /srv/disk")
    assert host.run(f"{IN_ISHMAEL}; docker ps").returncode, "a client, such as a monitor, has started the engine"
    host.out("mount --bind /srv/disk /var/lib/ishmael/volumes; systemctl start ishmael")
    host.wait_until(add_rows)
    assert host.out("wc -l </srv/disk/db/_data/rows") == "200"


def test_a_new_project_gets_its_anonymous_volume_after_the_way_back(host: SystemdHost) -> None:
    db = {"image": "shop", "command": "sleep 9999", "init": True}
    host.write("/srv/shop/compose.yaml", json.dumps({"services": {"db": db | {"volumes": ["/data"]}}}))
    host.out("docker -H unix:///run/ishmael.sock rmi shop; ishmaeld migrate")
    host.out("cd /srv/shop; docker compose up -d; docker compose exec db sh -c 'seq 100 >/data/rows'")
    (volume,) = re.findall(r"mount the volume (\w+) there", host.out("ishmaeld migrate-back --force"))
    project = {"services": {"db": db | {"volumes": [f"{volume}:/data"]}}, "volumes": {volume: {"external": True}}}
    host.write("/srv/shop/compose.yaml", json.dumps(project))
    host.out("cd /srv/shop; docker compose up -d")
    assert host.out("docker exec shop-db-1 wc -l /data/rows") == "100 /data/rows"


def test_after_an_update_and_the_way_back_docker_runs_the_newer_image(host: SystemdHost) -> None:
    def make_image(version: int) -> None:
        host.out(
            f"docker run --name new busybox sh -c 'echo {version} >/version'; docker commit new app; docker rm new"
        )

    # Each version migrates the data, and refuses that of a later one.
    script = "[ $(cat /data/schema || echo 0) -le $(cat /version) ] && cp /version /data/schema && exec sleep 9999"
    service = {"image": "app", "init": True, "restart": "always", "command": ["sh", "-c", script.replace("$", "$$")]}
    project = {"services": {"app": {**service, "volumes": ["data:/data"]}}, "volumes": {"data": {}}}
    host.write("/srv/shop/compose.yaml", json.dumps(project))
    host.write("/etc/docker/daemon.json", json.dumps({"log-driver": "json-file", "log-opts": {"max-size": "50m"}}))
    host.out("systemctl restart docker; docker rmi shop; docker -H unix:///run/ishmael.sock rmi shop")
    make_image(1)
    host.out("cd /srv/shop; docker compose up -d; docker compose exec app sh -c 'seq 100 >/data/rows'")
    assert """Ishmael gets Docker's log-opts, {"max-size": "50m"}""" in host.out("ishmaeld migrate")
    host.out("systemctl enable ishmael-update.timer")
    host.out("docker run -d --init --name other app sleep 9999")
    make_image(2)
    host.out("cd /srv/shop; docker compose up -d; docker compose exec app sh -c 'seq 100 >>/data/rows'")
    refusal = host.run("ishmaeld migrate-back --force").stdout
    assert "other and shop-app-1 have different images under the name app:latest" in refusal
    host.out("docker tag $(docker inspect -f {{.Image}} other) app:1; docker rm -f other")
    host.out("docker run -d --init --name other app:1 sleep 9999")

    output = host.out("ishmaeld migrate-back --force")
    host.out("\n".join(("cd /srv/shop", *re.findall(r"`((?:docker|systemctl) .+?)`", output))))
    assert host.out("docker exec shop-app-1 sh -c 'cat /version; wc -l </data/rows'").split() == ["2", "200"]
    (former,) = re.findall(r"image app:latest: Docker's former one is now (\S+)", output)
    assert host.out(f"docker run --rm {former} cat /version; docker run --rm app:1 cat /version").split() == ["1", "1"]
    assert host.run("systemctl is-enabled ishmael-update.timer").stdout == "disabled\n"
    assert host.out("find /var/lib/ishmael -name 'migration*'") == ""


def test_the_way_back_takes_the_newer_image_of_a_project_that_is_down(host: SystemdHost) -> None:
    make_image = "docker run --name new busybox sh -c 'echo %d >/version'; docker commit new app; docker rm new"
    service = {"image": "app", "init": True, "command": "sleep 9999", "volumes": ["data:/data"]}
    host.write("/srv/shop/compose.yaml", json.dumps({"services": {"app": service}, "volumes": {"data": {}}}))
    host.out("docker rmi shop; docker -H unix:///run/ishmael.sock rmi shop")
    host.out(f"{make_image % 1}; cd /srv/shop; docker compose up -d; ishmaeld migrate")
    host.out(f"{make_image % 2}; cd /srv/shop; docker compose up -d; docker compose down")
    assert "container shop-app-1 has another image by now" in host.run("ishmaeld migrate-back").stdout
    host.out("ishmaeld migrate-back --force; cd /srv/shop; docker compose up -d")
    assert host.out("docker exec shop-app-1 cat /version") == "2"


def test_the_remedy_for_a_deleted_socket_brings_it_back(host: SystemdHost) -> None:
    host.out(f"{IN_ISHMAEL}; docker run -d --name kept --init shop sleep 9999")
    started = host.out(f"{IN_ISHMAEL}; docker inspect -f {{{{.State.Pid}}}} kept")
    host.out("ln /run/ishmael.sock /run/spare.sock; rm /run/ishmael.sock")
    info = "docker -H unix:///run/spare.sock info 2>&1 | grep 'was deleted'"
    host.wait_until(info)
    (remedy,) = re.findall(r"`(.+?)`", host.out(info))
    host.out(remedy)
    assert host.out(f"{IN_ISHMAEL}; docker inspect -f {{{{.State.Pid}}}} kept") == started
