"""The texts that a person gets about updates (docs/guides/monitor.md), with the current Compose."""

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.engine import COMMAND_S, Engine, run_ishmaeld
from tests.support.images import busybox_layer, image_of
from tests.support.plugins.servers import Stub, socket_beside
from tests.support.upgrade.site import GATE, MIGRATE, SERVE, Deploy, Site, database, service, shell

pytestmark = [pytest.mark.root, pytest.mark.slow]
TOKEN = "s3cret-t0ken"
PORT = 4321


class Phone:
    """Stands for Gotify, and for Slack with the containers' output."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.stub = Stub(**{f"message?token={TOKEN}": lambda _: {}, TOKEN: lambda _: {}})
        self._seen = 0

    @property
    def texts(self) -> list[str]:
        return [request["message"] for request in self.stub.asked(f"message?token={TOKEN}")]

    def next_text(self) -> list[str]:
        """Return the lines of the first text that has not been returned yet."""
        text = self.site.engine.wait_for(lambda: self.texts[self._seen :], COMMAND_S)[0]
        self._seen += 1
        return text.partition("] ")[2].splitlines()


def release(engine: Engine, version: str) -> None:
    image = image_of(busybox_layer(), Labels={"org.opencontainers.image.version": version})
    engine.request("POST", "/images/load?quiet=1", image.docker_archive("app:latest"))


@pytest.fixture
def phone(deploy: Deploy, tmp_path: Path) -> Iterator[Phone]:
    site = deploy({"app": service(depends_on=["db"], restart="no"), "db": database()})
    url = f"http://127.0.0.1:{PORT}"
    hooks = [
        {"name": "phone", "format": "gotify", "url": f"{url}/message?token={TOKEN}"},
        {"name": "chat", "format": "slack", "url": f"{url}/{TOKEN}", "output": True, "headers": {"X-Key": TOKEN}},
    ]
    (tmp_path / "daemon.json").write_text(json.dumps({"webhooks": hooks, "debug": True}))
    site.engine.flags = (*site.engine.flags, f"--config-file={tmp_path}/daemon.json")
    listener = socket_beside(site.engine)
    listener.bind(("127.0.0.1", PORT))
    phone = Phone(site)
    with phone.stub.serving(listener):
        site.engine.restart()
        yield phone
    assert TOKEN not in site.engine.log.read_text() + site.engine.out("info") + site.engine.replay("log").stdout


def test_each_night_with_news_gives_one_text(phone: Phone) -> None:
    site = phone.site
    site.app["image"] = "app"
    release(site.engine, "1.1")
    site.upgrade(0)
    assert phone.next_text() == ["shop was updated: app (new image).", "To do: nothing.", "More: docker why shop"]

    release(site.engine, "1.2")
    site.app["command"] = shell(f"{MIGRATE}; echo '<!channel> no table'; exit 1")
    site.upgrade(3)
    text = phone.next_text()
    assert text[:2] == [
        "The upgrade of shop has failed, and the old version works again.",
        "app has exited with code 1.",
    ]
    assert (
        text[2].startswith("The data was rolled back too. What was written between ")
        and "To see the data as it was" in text[-2]
    )
    why = site.engine.out("why", "shop")
    assert all(line in why for line in text[:-1]) and "<!channel> no table" in why
    site.engine.wait_for(lambda: "| &lt;!channel&gt; no table" in str(phone.stub.asked(TOKEN)))
    assert "no table" not in str(phone.texts)

    site.upgrade(1)  # It skips that version, which is no news.
    site.app["command"] = shell(SERVE)
    site.app["pre_start"] = [{"command": shell(f"{MIGRATE}-again; {GATE}")}]
    with site.upgrading(None, "--retry") as process:
        site.engine.wait_for(lambda: "migrated-again" in site.rows, COMMAND_S)
        os.killpg(process.pid, signal.SIGKILL)
    assert phone.next_text()[0] == "The upgrade of shop was interrupted, and the old version works again."


def test_the_test_command_prints_the_answer_of_the_receiver(phone: Phone) -> None:
    site = phone.site
    words = ("test-webhook", "phone", site.engine.flags[-1])
    prefix = ("nsenter", f"--net=/run/netns/{site.engine.name}")
    assert run_ishmaeld(*words, prefix=prefix).stdout == "The receiver answered 200: {}\n"
    assert "This is a test" in phone.next_text()[0]
    phone.stub.methods[f"message?token={TOKEN}"] = lambda _: f"HTTP/1.0 401 No\r\n\r\nbad token {TOKEN}".encode()
    refused = run_ishmaeld(*words, prefix=prefix)
    assert (refused.returncode, refused.stderr) == (1, "The receiver answered 401: bad token xxxxx\n")
