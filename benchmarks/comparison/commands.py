"""The commands that users wait for, on small and on large inputs."""

import json
import random

from benchmarks.comparison.client import IMAGE
from benchmarks.comparison.engines import Engine
from benchmarks.comparison.scenes import Case, Scene
from benchmarks.comparison.timing import REGISTRY, concurrently, start_registry
from tests.support.images import image_of, layer_of

PUSHED = f"{REGISTRY}/app"
"""busybox, in a registry that answers. A swarm and an upgrade ask the registry for each image."""
IDLE = "--stop-signal=KILL $IMAGE sleep 86400"
FORGET = "docker undo --forget --all || true"
"""Ishmael would use the kept layers of a removed image again. dockerd's client has no such command."""


def _repeated(count: int, method: str, path: str, body: str = "{}") -> str:
    """Return a command that sends requests on one connection."""
    data = f"--json '{body}'" if method == "POST" else ""
    return f"curl -fsS --unix-socket api.sock -X {method} {data} 'http://localhost{path}#[1-{count}]' >/dev/null"


def _created(count: int) -> str:
    return _repeated(count, "POST", "/containers/create", json.dumps({"Image": IMAGE, "Cmd": ["true"]}))


def _running_tasks(service: str, count: int) -> str:
    running = f"docker ps -q --filter label=com.docker.swarm.service.name={service}"
    return f"until [ $({running} | wc -l) = {count} ]; do sleep 0.05; done"


def _write_project(engine: Engine, **service_fields: object) -> None:
    service = {"image": IMAGE, "command": ["sleep", "86400"], "stop_signal": "SIGKILL", **service_fields}
    services = {name: {**service, "volumes": [f"{name}:/data"]} for name in ("web", "db", "cache")}
    project = {"services": services, "volumes": dict.fromkeys(services)}
    (engine.host.folder / "compose.yaml").write_text(json.dumps(project))


def _push_image(engine: Engine) -> None:
    start_registry(engine)
    engine.shell(f"docker tag $IMAGE {PUSHED}; docker push {PUSHED}")


def _small_host(engine: Engine) -> None:
    concurrently(engine.api.start_idle, 19)
    _push_image(engine)
    engine.shell("""
        docker run -d --name web -p 8080:80 -v data:/data --stop-signal=KILL $IMAGE sh -c 'seq 100; exec sleep 86400'
        echo hello >file; mkdir app; cp file app; printf 'FROM %s\\nCOPY file /\\nRUN cat /file' $IMAGE >app/Dockerfile
        mkdir long; (echo FROM $IMAGE; seq -f 'RUN touch /%g' 29) >long/Dockerfile""")


READS = (
    *(Case(f"docker {command}") for command in ("version", "info", "images", "network ls", "volume ls", "system df")),
    *(Case(f"docker {command}", "20 containers") for command in ("ps", "ps --size", "stats --no-stream")),
    *(Case(f"docker {command} web") for command in ("inspect", "logs", "top", "port", "diff")),
    Case("docker image inspect $IMAGE"),
    Case("docker history $IMAGE"),
    Case("docker network inspect bridge"),
    Case("docker volume inspect data"),
    Case("docker events --since 1h --until 0s"),
    Case(_repeated(2000, "GET", "/_ping"), shown="2,000 pings on one connection"),
    Case(_repeated(2000, "GET", "/containers/web/json"), shown="2,000 inspections on one connection"),
)
CONTAINERS = (
    Case(f"docker create --name box {IDLE}", shown="`docker create`"),
    *(Case(f"docker {command} box") for command in ("start", "pause", "unpause", "restart", "update --cpus 1")),
    Case("docker rename box new", after="docker rename new box"),
    Case("docker exec box true"),
    Case("docker cp file box:/", "a small file"),
    Case("docker cp box:/file copy", "a small file"),
    Case("docker commit box saved", after="docker rmi saved"),
    Case("docker export box >/dev/null", "busybox"),
    Case("docker network create net"),
    Case("docker network connect net box"),
    Case("docker network disconnect net box"),
    Case("docker network rm net"),
    Case("docker stop box"),
    Case("docker wait box"),
    Case("docker kill box", before="docker start box"),
    Case("docker rm box"),
    Case(f"docker run -d --name box -p 8081:80 -v /data {IDLE}", shown="`docker run -d` with a port and a volume"),
    Case("docker rm -fv box"),
    Case("docker volume create vol"),
    Case("docker volume rm vol"),
)
IMAGES = (
    Case("docker tag $IMAGE other"),
    Case("docker rmi other", "a tag"),
    Case("docker save $IMAGE >saved.tar", "busybox"),
    Case("docker import saved.tar imported", "2 MB", after="docker rmi imported"),
    Case(f"docker push {PUSHED}", "no change", shown="`docker push`"),
    Case(f"docker pull {PUSHED}", "no change", shown="`docker pull`"),
    Case("docker build --no-cache -t app app", "three steps", shown="`docker build`"),
    Case("docker build -t app app", "three cached steps", shown="`docker build`"),
    Case("docker build --no-cache -t app long", "30 steps", shown="`docker build`"),
    Case("docker build -t app long", "30 cached steps", shown="`docker build`"),
    Case("docker builder prune -af", after="docker rmi app"),
)
COMPOSE = tuple(
    Case(f"docker compose {command}", detail)
    for command, detail in (
        ("up -d", "3 services"),
        ("up -d", "no change"),
        *((command, "") for command in ("ps", "logs", "exec web true", "run --rm web true")),
        *((command, "") for command in ("restart", "stop", "start", "down -v")),
    )
)


def _large_files(engine: Engine) -> None:
    generator = random.Random(0)
    for count in (12, 120):
        layers = (layer_of({f"file{number}": generator.randbytes(1000)}) for number in range(count))
        (engine.host.folder / f"layers{count}.tar").write_bytes(image_of(*layers).docker_archive(f"layers:{count}"))
    engine.shell(f"""
        head -c 300M /dev/urandom >large; mkdir tree; (cd tree; head -c 5M ../large | split -b 1k -a 4)
        docker run -d --name box {IDLE}
        for log in json-file local; do docker run --name $log --log-driver $log $IMAGE seq 500000 >/dev/null; done
        docker network create net
        docker run -d --name web --network net -p 127.0.0.1:8080:80 -v $PWD/large:/large $IMAGE httpd -f""")


FILES = (
    Case("docker cp large box:/", "300 MB"),
    Case("docker cp box:/large - >/dev/null", "300 MB", after="docker exec box rm /large"),
    Case("docker cp tree box:/", "5,000 files"),
    Case("docker cp box:/tree - >/dev/null", "5,000 files"),
    Case("docker diff box >/dev/null", "5,000 files", after="docker exec box rm -r /tree"),
    Case("docker exec -i box wc -c <large", "300 MB", shown="`docker exec -i`, input"),
    Case("docker exec web cat /large >/dev/null", "300 MB", shown="`docker exec`, output"),
    *(
        Case(f"docker logs {option}{driver} >/dev/null", f"500,000 lines of `{driver}`", shown=f"`docker logs{shown}`")
        for driver in ("json-file", "local")
        for option, shown in (("", ""), ("--tail 100000 ", " --tail 100000"))
    ),
    *(
        Case(
            f"docker load -i layers{count}.tar",
            f"{count} layers",
            "",
            f"docker rmi layers:{count}; {FORGET}",
            "`docker load`",
        )
        for count in (12, 120)
    ),
    Case(
        "docker exec web sh -ec 'for n in $(seq 300); do nslookup -type=a web.; done' >/dev/null",
        shown="300 look-ups of a container's name",
    ),
    Case("$IN_HOST curl -fsS 127.0.0.1:8080/large >/dev/null", shown="300 MB from a port on 127.0.0.1"),
    Case(
        "$IN_HOST curl -fsS '127.0.0.1:8080/etc/hostname#[1-300]' >/dev/null",
        shown="300 connections to a port on 127.0.0.1",
    ),
)
MANY = (
    Case("docker container prune -f", "30 containers", before=_created(30)),
    Case("docker ps -a", "300 containers", before=_created(300)),
    Case("docker inspect $(docker ps -aq) >/dev/null", shown="`docker inspect`, 300 containers"),
    Case("docker container prune -f", "300 containers"),
    Case("docker volume prune -af", "20 volumes", before=_repeated(20, "POST", "/volumes/create")),
    Case("docker volume ls", "200 volumes", before=_repeated(200, "POST", "/volumes/create")),
    Case("docker system df -v", "200 volumes"),
    Case("docker volume prune -af", "200 volumes"),
    Case("docker network prune -f", "10 networks", before="for n in $(seq 10); do docker network create n$n; done"),
    Case(
        "docker images",
        "50 images",
        before="for n in $(seq 50); do echo $n >n; tar -c n | docker import -c 'LABEL old=1' - old:$n; done",
    ),
    Case("docker image prune -af --filter label=old", "50 images", shown="`docker image prune`"),
    Case("docker system prune -f", "nothing to remove"),
)


def _swarm(engine: Engine) -> None:
    _push_image(engine)
    _write_project(engine, image=PUSHED, deploy={"endpoint_mode": "dnsrr"})
    engine.shell("echo hello >file; docker swarm init --advertise-addr eth0")


SWARM = (
    Case(
        f"docker service create -d --name web --replicas 10 --stop-signal=KILL {PUSHED} sleep 86400;"
        + _running_tasks("web", 10),
        shown="`docker service create`, until 10 tasks run",
    ),
    Case(
        f"docker service scale -d web=20; {_running_tasks('web', 20)}",
        shown="`docker service scale`, until 10 more run",
    ),
    *(Case(f"docker {command}") for command in ("service ls", "service ps web", "service inspect web", "node ls")),
    Case(f"docker service rm web; {_running_tasks('web', 0)}", shown="`docker service rm`, until 20 tasks have ended"),
    Case("docker secret create key file", after="docker secret rm key"),
    Case(
        "docker stack deploy -d -c compose.yaml app;"
        + ";".join(_running_tasks(f"app_{name}", 1) for name in ("web", "db", "cache")),
        after="docker stack rm app; while docker network inspect app_default; do sleep 0.1; done",
        shown="`docker stack deploy`, until 3 services run",
    ),
)

EVENTS = 20_000


def _long_log(engine: Engine) -> None:
    """Run a project, and short-lived containers until the log has `EVENTS` events."""
    _push_image(engine)
    _write_project(engine, image=PUSHED)
    engine.shell("docker compose up -d")

    def run() -> None:
        engine.api.start("true", HostConfig={"AutoRemove": True, "NetworkMode": "bridge"})

    while int(engine.shell("replay sql 'select count(*) from events' | tail -1")) < EVENTS:
        concurrently(run, 400)
    engine.shell("docker volume create old; docker volume rm old; docker snapshot create bench_db")


OWN = (
    Case("docker ps", "3 containers"),
    Case("docker why bench-web-1", shown="`docker why CONTAINER`"),
    Case("docker why"),
    Case("replay log >/dev/null"),
    Case("replay at '1s ago' ps"),
    Case("replay sql 'select count(*) from events'"),
    Case("replay sql 'select count(*) from containers'"),
    Case("docker undo --list"),
    Case("docker undo", "a volume", before="docker volume create gone; docker volume rm gone"),
    Case("docker snapshot ls"),
    Case("docker snapshot create bench_web", shown="`docker snapshot create`, an empty volume"),
    Case("docker upgrade", "no change"),
    Case("docker upgrade --all", "one project, no change"),
    Case("docker info", "with Ishmael's plugins"),
    Case("docker --config bare-cli info", shown="`docker info`, without them"),
)


def _nights(count: int) -> tuple[Case, ...]:
    """Return what the timers do on a host of plain containers, each with a volume, and the restore of that host."""
    detail = f"{count} containers"
    restic = f"RESTIC_REPOSITORY=$PWD/repository{count} RESTIC_PASSWORD=secret"
    run = f"docker run -d --name app$n --restart always -v app$n:/data --stop-signal=KILL {PUSHED} sleep 86400"
    remove = f"docker rm -f $(docker ps -aq); docker volume prune -af; {FORGET}"
    return (
        Case("docker upgrade --all", f"{detail}, no change", before=f"for n in $(seq {count}); do {run}; done"),
        Case(
            f"{restic} docker backup --all",
            detail,
            before=f"rm -rf repository{count}; {restic} restic init",
            shown="`docker backup --all`",
        ),
        Case(
            f"{restic} docker backup restore --all --start --yes",
            detail,
            remove,
            remove,
            "`docker backup restore --all`",
        ),
    )


SCENES = {
    "read-commands": Scene(_small_host, READS, 5),
    "container-commands": Scene(_small_host, CONTAINERS, 7),
    "image-commands": Scene(_small_host, IMAGES, 5),
    "compose-commands": Scene(_write_project, COMPOSE, 5),
    "large-files": Scene(_large_files, FILES, 3, settles=True),
    "many-objects": Scene(lambda _: None, MANY, 3, settles=True),
    "swarm-commands": Scene(_swarm, SWARM, 3),
    "own-commands": Scene(_long_log, OWN, 5, is_own=True),
    "nights": Scene(_push_image, (*_nights(2), *_nights(20)), 1, is_own=True),
}
