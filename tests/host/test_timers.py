"""The package's two timers protect a host with ten projects of root and two users, set up by the guides' commands."""

import json
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.crash.bank import POSTGRES
from tests.crash.stack import image_archive
from tests.host.steps import MARKS, package
from tests.support.commands.wiki_guides import publish
from tests.support.guides import DOCS, read_steps
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import TestRegistry, running_registry
from tests.support.servers.systemd_host import SystemdHost, running_host

pytestmark = MARKS
PORT = 5000
IMAGE = f"127.0.0.1:{PORT}/wiki"
COMMANDS_MAX = 6
SERVE = "[ -e /data/rows ] || seq 100 >/data/rows; exec sleep 9999"
PROJECTS = {
    "wiki": ("root", "/srv/wiki", "./data"),
    "git": ("root", "/srv/git", "data"),
    "mail": ("root", "/etc/docker/compose/mail", "./data"),
    "jobs": ("root", "/opt/jobs", "/DATA/jobs"),
    "album": ("anna", "/home/anna/album", "~/photos"),
    "notes": ("anna", "/home/anna/notes", "data"),
    "blog": ("anna", "/home/anna/blog", "./data"),
    "shop": ("bert", "/home/bert/shop", "./data"),
    "chat": ("bert", "/home/bert/chat", "~/chat-data"),
}
"""The user, the folder, and the source of the data. `shop` has a second file, and `jobs` has a job."""
MANAGED = "managed"
"""The tenth project, whose files are only in the container that has deployed it."""

SWARM = "docker swarm init --advertise-addr 127.0.0.1"
DATABASE = {
    "image": "shop",
    "user": "nobody",
    "command": ["sh", "-ec", POSTGRES.replace("$", "$$")],
    "environment": {"PGDATA": "/tmp/db", "PGHOST": "127.0.0.1", "PGUSER": "nobody", "PGDATABASE": "postgres"},
    "volumes": ["db:/tmp"],
    "healthcheck": {"test": "pg_isready", "interval": "1s", "retries": 600},
}
STACK = json.dumps({"services": {"db": DATABASE}, "volumes": {"db": {}}})
DEPLOY = f"echo {shlex.quote(STACK)} | docker stack deploy --detach=false --resolve-image never -c - bank"
PSQL = "docker exec $(docker ps -qf name=bank_db) psql -Atc"
READ_OTHERS = f"""
    for name in dns home manager; do docker exec $name cat /data/rows; done
    docker run --rm -v paused_data:/data {IMAGE} cat /data/rows; {PSQL} 'select count(*), sum(id) from orders'
"""


def add_others(host: SystemdHost) -> str:
    """Add three plain containers, a project that is down and a stack with PostgreSQL. Return their rows."""
    for name, data in (("dns", "/etc/dns:/data"), ("home", "home:/data"), ("manager", "/data")):
        host.out(f"docker run -d --init --name {name} --restart unless-stopped -v {data} {IMAGE}")
    host.write("/srv/paused/compose.yaml", compose_file("data"))
    host.out("cd /srv/paused; docker compose up -d")
    for name in ("dns", "home", "manager", "paused-app-1"):
        host.out(f"docker exec {name} sh -c 'echo {name} >>/data/rows'")
    (host.root / "root/shop.tar").write_bytes(image_archive())
    host.out(f"docker compose -p paused down; docker load -i /root/shop.tar; {SWARM}; {DEPLOY}")
    host.out(f"{PSQL} 'create table orders as select generate_series(1, 5000) as id'")
    rows = host.out(READ_OTHERS)
    assert {"dns", "home", "manager", "paused-app-1", "5000|12502500"} <= set(rows.split())
    return rows


@contextmanager
def host_with_engine() -> Iterator[SystemdHost]:
    with running_host() as host:
        host.out("apt-get remove -y docker.io")
        host.install(package(1))
        host.write("/etc/ishmael/daemon.json", '{"upgrade-observation": 1}')
        host.out("systemctl restart ishmael")
        yield host


@contextmanager
def registry_of(host: SystemdHost, folder: Path) -> Iterator[TestRegistry]:
    with standing_in(host.name), running_registry(folder, port=PORT) as registry:
        yield registry


def compose_file(source: str, image: str = IMAGE, *, has_job: bool = False) -> str:
    app = {"image": image, "init": True, "restart": "unless-stopped", "volumes": [f"{source}:/data"]}
    job = {"job": {"image": app["image"], "command": "true"}} if has_job else {}
    app["depends_on"] = {name: {"condition": "service_completed_successfully"} for name in job}
    return json.dumps({"services": {"app": app, **job}, "volumes": {"data": {}}})


def in_project(host: SystemdHost, project: str, command: str, words: str = "") -> str:
    user, folder, _ = PROJECTS[project]
    files = "-f compose.yaml -f live.yaml" if project == "shop" else ""
    return host.out(f"cd {folder}; docker {command} {files} {words}", user)


def deploy_from_container(host: SystemdHost, image: str = IMAGE) -> None:
    """Run the host's own Compose in a container, as Portainer runs its own."""
    script = "mkdir -p /stacks/1; cd /stacks/1; cat >compose.yaml; /usr/bin/docker compose -p managed up -d"
    mounts = "-v /usr:/usr:ro -v /usr/lib:/lib:ro -v /usr/lib64:/lib64:ro -v /run/docker.sock:/var/run/docker.sock"
    host.out(f"echo '{compose_file('data', image)}' | docker run -i --rm {mounts} {IMAGE} /bin/sh -ec '{script}'")


def follow(host: SystemdHost, page: str, *sections: str) -> int:
    """Run sections of a guide with a local repository, and return the number of lines and files that a user types."""
    steps = [step for step in read_steps(DOCS / page) if step.section in sections]
    for step in steps:
        text = step.text.replace("sftp:backup@example.com:server", "/mnt/repository")
        if step.file:
            host.write(step.file, text)
        elif "apt install" not in text:
            host.out(text)
    return sum(1 if step.file else len(step.text.strip().splitlines()) for step in steps)


def night(host: SystemdHost, command: str) -> None:
    host.out(f"systemctl start ishmael-{command}.service; journalctl -I -u ishmael-{command} -o cat --no-pager")


def versions(host: SystemdHost) -> set[str]:
    names = " ".join(f"{project}-app-1" for project in (*PROJECTS, MANAGED))
    return set(
        host.out(
            f"docker inspect -f '{{{{index .Config.Labels \"org.opencontainers.image.version\"}}}}' {names}"
        ).split()
    )


def test_two_timers_update_and_save_a_host_which_comes_back_on_an_empty_one(tmp_path: Path) -> None:
    with host_with_engine() as old:
        assert old.run("systemctl is-enabled ishmael-{backup,update}.timer").stdout.split() == ["disabled"] * 2
        old.out("useradd -mG docker anna; useradd -mG docker bert; mkdir /mnt/disk; ln -s /mnt/disk /DATA")
        with registry_of(old, tmp_path / "registry") as registry:
            publish(registry, "1", SERVE)
            old.write("/home/bert/shop/live.yaml", json.dumps({"services": {"app": {"environment": ["AUTH=on"]}}}))
            for project, (user, folder, source) in PROJECTS.items():
                old.write(f"{folder}/compose.yaml", compose_file(source, has_job=project == "jobs"))
                old.out(f"chown -R {user}: {folder}")
                in_project(old, project, "compose", "up -d")
            deploy_from_container(old)
            assert follow(old, "guides/project-backups.md", "Set up restic", "Back up every night") <= COMMANDS_MAX
            old.out("systemctl enable --now ishmael-update.timer")
            publish(registry, "2", SERVE)
            old.out("mv /srv/git/compose.yaml /root/")
            night(old, "update")
            old.out("mv /root/compose.yaml /srv/git/")
            assert versions(old) == {"2"}

            old.write(
                "/srv/wiki/compose.override.yaml", json.dumps({"services": {"app": {"environment": ["A=edited"]}}})
            )
            in_project(old, "wiki", "compose", "up -d")
            in_project(old, "album", "compose", "down")
            in_project(old, "album", "compose", "up -d")
            old.out("docker container prune -f; docker rollback --force shop")
        old.reboot()
        with registry_of(old, tmp_path / "registry") as registry:
            old.out("systemctl is-active ishmael-{backup,update}.timer")
            publish(registry, "3", SERVE)
            night(old, "update")
            assert (versions(old), old.out("docker exec wiki-app-1 sh -c 'echo $A'")) == ({"3"}, "edited")
            for project in (*PROJECTS, MANAGED):
                old.out(f"docker exec {project}-app-1 sh -c 'echo {project} >>/data/rows'")
            of_others = add_others(old)
            restic = "set -a; . /etc/restic/environment; restic"
            old.out(f"{restic} backup /etc/hosts /etc/hostname; {restic} backup /etc/hosts")
            old.out(f"for night in 1 2; do {restic} backup --host other --tag docker-backup /etc/hosts; done")
            old.write("/etc/ishmael/backup.env", "FORGET=--keep-last 1 --prune\n")
            night(old, "backup")
            assert len(json.loads(old.out(f"{restic} snapshots --json"))) == len(PROJECTS) + 2 + 4 + 5
            assert json.loads(old.out("curl -s --unix-socket /run/docker.sock http://host/health"))["Conditions"] == []
        for path in ("mnt/repository", "etc/restic"):
            shutil.copytree(old.root / path, tmp_path / path)

    with host_with_engine() as new, registry_of(new, tmp_path / "registry") as registry:
        for path in ("mnt/repository", "etc/restic"):
            shutil.copytree(tmp_path / path, new.root / path)
        new.write("/etc/ishmael/daemon.json", '{"upgrade-observation": 1, "data-root": "/srv/engine"}')
        new.out(
            "systemctl restart ishmael; set -a; . /etc/restic/environment; docker backup restore --all --start --yes"
        )
        new.out(f"{SWARM}; {DEPLOY}")
        assert new.out(READ_OTHERS) == of_others
        for project in (*PROJECTS, MANAGED):
            assert new.out(f"docker exec {project}-app-1 cat /data/rows").split()[99:] == ["100", project]
        assert (versions(new), new.out("docker exec shop-app-1 sh -c 'echo $AUTH'")) == ({"3"}, "on")
        assert "--keep-last" in new.out("cat /etc/ishmael.restored-*/backup.env")
        publish(registry, "4", SERVE)
        night(new, "update")
        assert versions(new) == {"4"}
