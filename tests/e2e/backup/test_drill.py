"""The server has died: a project with PostgreSQL comes back on an empty engine."""

import os
import shutil
from pathlib import Path

import pytest

from tests.crash.bank import POSTGRES
from tests.crash.stack import PACKAGES, image_archive
from tests.support.backup.server import START, UP, running_server, service
from tests.support.trees import describe_tree

pytestmark = [pytest.mark.root, pytest.mark.slow]
COUNT = "docker exec shop-app-1 psql -Atc 'select count(*), max(id) from orders'"
ORDERING = """
psql -c 'create table if not exists orders (id serial)'; touch /dev/ready
while [ -e /media/busy ]; do psql -qc 'insert into orders default values'; done
"""


@pytest.mark.parametrize("is_current", [False, True], ids=["Debian's Compose", "current Compose"])
def test_a_project_with_postgresql_comes_back_on_an_empty_engine(tmp_path: Path, is_current: bool) -> None:
    if not (PACKAGES / "layer.tar").exists():
        pytest.skip("no image with PostgreSQL: run scripts/fetch-tools.sh")
    shop = tmp_path / "shop"
    services = {
        "db": {
            "image": "shop",
            "user": "nobody",
            "command": ["sh", "-ec", POSTGRES],
            "environment": {"PGDATA": "/tmp/db"},
            "stop_signal": "SIGINT",
            "volumes": ["./postgres:/tmp"],
            "healthcheck": {"test": "pg_isready -h 127.0.0.1", "interval": "500ms", "retries": 600},
        },
        "app": service(
            ORDERING,
            image="shop-app",
            build="app",
            pull_policy="never",
            environment={"PGHOST": "db", "PGUSER": "nobody", "PGDATABASE": "postgres", "PGPASSWORD": "${PASSWORD:?}"},
            env_file="../secrets/app.env",
            volumes=["./media:/media", "./app.conf:/app.conf:ro", "./state:/state", "/cache", "thumbs:/thumbs"],
            labels={"ishmael.snapshot": "-/media,-/thumbs"},
            networks=["default", "proxy"],
            depends_on={"db": {"condition": "service_healthy"}},
            healthcheck={"test": "test -e /dev/ready", "interval": "500ms", "retries": 600},
        ),
    }
    with running_server(tmp_path, is_current=is_current) as old, old.backing_up_to_neighbour():
        old.engine.post("/images/load?quiet=1", image_archive())
        old.run("""
            restic init; docker network create --subnet 10.77.0.0/24 proxy
            mkdir -p secrets shop/{app,media/2026/empty}; echo KEY=1 > secrets/app.env; echo listen > secrets/app.conf
            cd shop; install -d -o nobody postgres; ln -s ../secrets/app.conf; echo on > state; echo PASSWORD=pw > .env
            echo photo > media/2026/$'caf\\xe9 [1].jpg'; ln -s /etc media/link; touch media/busy; chown -hR 33:44 media
            printf 'FROM shop\\nRUN echo built > /built\\n' > app/Dockerfile
            DOCKER_BUILDKIT=0 docker build -t shop-app app
        """)
        os.setxattr(shop / "media/2026", "user.rating", b"5")
        old.deploy("shop", services, networks={"proxy": {"external": True}}, volumes={"thumbs": {}})
        old.run("docker exec shop-app-1 sh -c 'echo kept > /cache/file; echo small > /thumbs/file'")
        old.engine.wait_for(lambda: not old.run(COUNT).startswith("0"))
        committed = int(old.run(COUNT).partition("|")[0])
        output = old.run("cd shop; docker backup --exclude media/busy")
        assert f" {shop}, {shop}/media, shop_thumbs." in output and "WARNING" not in output
        assert "last backup" in old.engine.out("why", "shop")
        images = old.run("docker inspect -f '{{.Image}}' shop-app-1 shop-db-1")
    (shop / "media/busy").unlink()
    media = describe_tree(shop / "media", times=False)
    shutil.move(shop, tmp_path / "lost")
    shutil.rmtree(tmp_path / "secrets")

    with running_server(tmp_path, is_current=is_current) as new, new.backing_up_to_neighbour():
        new.run(START)
        ids = new.run("docker ps -qf name=db")
        new.run(f"cd shop; {UP} --wait")
        assert new.run("docker ps -qf name=db") == ids
        count, newest = map(int, new.run(COUNT).split("|"))
        assert count == newest >= committed
        files = "cat /built /app.conf /state /cache/file /thumbs/file; echo $PGPASSWORD $KEY"
        assert new.run(f"docker exec shop-app-1 sh -c '{files}'").split() == "built listen on kept small pw 1".split()
        assert describe_tree(shop / "media", times=False) == media
        assert (shop / "postgres/db").stat().st_uid == (tmp_path / "lost/postgres/db").stat().st_uid != 0
        assert new.run("docker inspect -f '{{.Image}}' shop-app-1 shop-db-1") == images
        assert new.engine.json("/networks/proxy")["IPAM"]["Config"][0]["Subnet"] == "10.77.0.0/24"
        assert new.engine.replay("verify").returncode == 0
