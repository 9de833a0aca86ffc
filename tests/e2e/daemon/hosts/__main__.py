"""Runs a Compose project on a release, and stores the host's disk and its backup as VERSION.{disk,backup}.tar.xz.

The wiki's volume and its bound folder get the same rows:

    first       before the snapshot @monday
    second      before the upgrade to wiki:2, which is kept
    third       before the upgrade to wiki:3, which adds a row `damaged`, fails, and is rolled back
    fourth      before the backup

The container `draft` and its volume `drafts` are in undo, and a swarm of one node has a service without tasks.
"""

import argparse
import contextlib
import json
import runpy
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.e2e.daemon.hosts.host import FOLDER, LOGO, PAGES, SETTINGS, Host, running_host
from tests.support.engine import ROOT

COMMANDS = {
    "1": ["serve"],
    "2": ["serve"],
    "3": ["append", PAGES, "damaged", "append", SETTINGS, "damaged", "fail"],
}
"""What each version of the image does."""
COMPOSE_FILE = """\
services:
  app:
    image: wiki:1
    pull_policy: never
    restart: unless-stopped
    environment: [PASSWORD=secret]
    volumes: [pages:/data, ./config:/config, ./media:/media]
    labels:
      ishmael.snapshot: -/media
volumes:
  pages:
"""


@contextlib.contextmanager
def neutral_paths(host: Host) -> Iterator[None]:
    """Keep Compose and restic's files in /srv during the block, because the log and a backup record their paths."""
    disk = host.folder / "disk"
    plugin = Path(host.environment["DOCKER_CONFIG"], "cli-plugins/docker-compose")
    shutil.copy(plugin, disk)
    plugin.unlink()
    plugin.symlink_to(f"/srv/{plugin.name}")
    host.environment |= {"RESTIC_REPOSITORY": "/srv/repository", "RESTIC_CACHE_DIR": "/srv/restic-cache"}
    yield
    for name in (plugin.name, "repository", "restic-cache"):
        shutil.move(disk / name, host.folder)


def import_images(host: Host) -> None:
    program, layer = host.folder / "wiki", host.folder / "wiki.tar"
    options = ("-nostdlib", "-static", "-s", "-fno-stack-protector", "-fno-ident")
    subprocess.run(["cc", *options, "-o", program, FOLDER / "wiki.c"], check=True)
    subprocess.run(["tar", "--numeric-owner", "-cf", layer, "-C", host.folder, program.name], check=True)
    for version, command in COMMANDS.items():
        changes = ('--change=ENTRYPOINT ["/wiki"]', f"--change=CMD {json.dumps(command)}")
        host.engine.cli("import", *changes, str(layer), f"wiki:{version}")


def deploy(host: Host) -> None:
    import_images(host)
    project = host.folder / "disk/wiki"
    project.mkdir()
    (project / "compose.yaml").write_text(COMPOSE_FILE)
    host.run(f"mkdir config media; docker compose up -d; docker exec wiki-app-1 /wiki append {LOGO} whale")
    host.append("first")
    host.run("restic init")


def make_history(host: Host) -> None:
    host.engine.flags += ("--upgrade-observation=2",)
    host.engine.restart()
    host.run("docker snapshot create --project wiki --name monday")
    host.append("second")
    host.run("sed -i s/wiki:1/wiki:2/ compose.yaml; docker upgrade")
    host.append("third")
    host.run("sed -i s/wiki:2/wiki:3/ compose.yaml; docker upgrade --timeout 5s", 3)
    host.run("sed -i s/wiki:3/wiki:2/ compose.yaml")
    host.append("fourth")
    host.run("docker backup --all")

    host.run("docker run --name draft --volume drafts:/data wiki:1 append /data/draft idea append /note reminder")
    host.run("docker rm draft; docker volume rm drafts")

    # TLS reads the machine's clock, so the node's certificate gets the twenty years of the swarm's authority.
    host.run("docker swarm init --advertise-addr 192.0.2.2 --cert-expiry 175200h")
    host.run("echo 'a secret' | docker secret create token -")
    options = "--detach --no-resolve-image --replicas 0 --secret token"
    host.run(f"docker service create {options} --name readers wiki:1 print /run/secrets/token serve")


def main() -> None:
    parser = argparse.ArgumentParser(description="Store the disk and the backup of a host that runs a release.")
    parser.add_argument("--source", type=Path, default=ROOT, help="a checkout of the release (default: this one)")
    parser.add_argument("--plain-backup", action="store_true", help="store only a `docker backup` of the first row")
    arguments = parser.parse_args()
    source = arguments.source.resolve()
    version = runpy.run_path(str(source / "engine/version.py"))["ENGINE_VERSION"]
    disk, backup = (FOLDER / f"{version}.{part}.tar.xz" for part in ("disk", "backup"))
    if backup.exists():
        raise SystemExit(f"{backup} exists, and what a release has stored never changes")
    with running_host(source=source) as host:
        with neutral_paths(host):
            deploy(host)
            if arguments.plain_backup:
                host.run("docker backup")
            else:
                make_history(host)
        if not arguments.plain_backup:
            host.store_disk(disk)
        host.store_repository(backup)
    print(*sorted(FOLDER.glob(f"{version}.*")), sep="\n")


if __name__ == "__main__":
    main()
