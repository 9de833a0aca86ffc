"""Lets Compose judge the containers that `docker upgrade --all` creates for other people's Compose files.

Each file is deployed twice with a first release of its images. The second release has another ENV, CMD, VOLUME, USER
and health check. The timer deploys it once, and `compose pull` with `compose up` the other time.
"""

import sys
from pathlib import Path
from typing import Any

from tests.corpus import taming
from tests.corpus.cases import Case
from tests.corpus.stand_ins import CHECK_INTERVAL_NS, release
from tests.corpus.upgrades import Ending, UpgradeWorker, main, output_of
from tests.corpus.worker import serve
from tests.support.servers.registry import TestRegistry, running_registry
from tests.support.upgrade.likeness import differences, settings_of

SECOND: dict[str, Any] = {
    "Env": ["PATH=/usr/local/bin:/usr/bin:/bin", "RELEASE=2"],
    "Cmd": ["serve", "again"],
    "User": "root",
    "Healthcheck": {"Test": ["CMD", "true"], "Interval": CHECK_INTERVAL_NS},
}


class SuccessorWorker(UpgradeWorker):
    def _compose(self, case: Case) -> None:
        self._outcome.seen["ending"] = Ending.NOT_STARTED
        if (model := self._resolve(case)) is None:
            return
        with running_registry(Path("/var/registry")) as registry:
            self._model, self._services = model, model["services"]
            self._folder.mkdir(parents=True, exist_ok=True)
            self._provide(taming.tame_project(model))
            kinds = {service["image"] for service in self._services.values()}
            for service in self._services.values():
                service["image"] = f"{registry.address}/{service['image']}"
                service.pop("pull_policy", None)
            self._write_compose_file()
            if self._release(registry, kinds, is_second=False):
                try:
                    self._judge(registry, kinds)
                except AssertionError as error:
                    self._outcome.seen["ending"], self._outcome.error = Ending.FAILED, str(error)

    def _publish(self, registry: TestRegistry, kinds: set[str], *, is_second: bool) -> None:
        for name in kinds:
            image = release(name, "", added_volume="/added", **SECOND) if is_second else release(name, "")
            registry.push(*name.split(":"), image)

    def _release(self, registry: TestRegistry, kinds: set[str], *, is_second: bool) -> bool:
        self._publish(registry, kinds, is_second=is_second)
        return not (self._run("compose", "pull").returncode or self._run("compose", "up", "--detach").returncode)

    def _judge(self, registry: TestRegistry, kinds: set[str]) -> None:
        first = self._containers()
        running = [name for name, container in first.items() if container["State"]["Running"]]
        if not running:
            return
        consent = self._client("docker", "upgrade", "--container", running[0])
        self._publish(registry, kinds, is_second=True)
        done = self._client("docker", "upgrade", "--all")
        if done.returncode == 1 or "NOT UPDATED" in done.stdout:
            self._outcome.seen["ending"] = Ending.NOT_COVERED
            self._outcome.error = " ".join(output_of(done).partition("BECAUSE")[2].split())[:400]
            assert self._outcome.error, output_of(consent) + output_of(done)
            return
        assert done.returncode == 0 and "was updated" in done.stdout, output_of(done)
        # A job that nothing awaits does not run again, and so keeps its container.
        renewed = {name for name, container in self._containers().items() if container["Id"] != first[name]["Id"]}
        assert renewed >= set(running), output_of(done)
        ours = settings_of(self._containers())

        assert not self._run("compose", "down", "--volumes").returncode
        assert self._release(registry, kinds, is_second=False) and self._release(registry, kinds, is_second=True)
        found = differences(ours, settings_of(self._containers()))
        assert not {key: found[key] for key in found if key.partition(" ")[0] in renewed}, found
        self._outcome.seen["ending"] = Ending.PASSED


if __name__ == "__main__":
    if sys.argv[1:] and sys.argv[1].startswith("{"):
        serve(SuccessorWorker)
    else:
        sys.exit(main("tests.corpus.successors", __doc__))
