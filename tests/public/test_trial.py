"""The trial `public`, with local images behind a gateway."""

import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from tests.public.trial import Outcome, Plan, docker, outcome_of, verdict
from tests.support.engine import ROOT, Engine
from tests.support.images import busybox_image
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.gateway import OWNER, USED_UP, gateway_to
from tests.support.servers.registry import running_registry

ADDRESS = "192.0.2.7"
LIST = """
base = "{gateway}/web:1"
upgrade = {{ older = "{gateway}/web:1", newer = "{gateway}/web:2", port = 80, data = "/data" }}
images = [
  {{ name = "{gateway}/web:1", port = 80 }},
  {{ name = "{gateway}/web:2", probe = ["pidof", "httpd"] }},
  {{ name = "{gateway}/web:1", command = ["true"] }},
  {{ name = "{gateway}/{used_up}:1" }},
  {{ name = "{gateway}/web:1", command = ["true"], port = 80 }},
  {{ name = "{gateway}/web:missing" }},
]
"""


def test_the_list_has_twenty_images_from_at_least_six_registries() -> None:
    plan = msgspec.toml.decode(Path(__file__).with_name("images.toml").read_bytes(), type=Plan)
    assert len({image.name for image in plan.images}) == 20
    assert len({image.name.partition("/")[0] for image in plan.images}) >= 6


@pytest.mark.parametrize(("not_tried", "has_passed"), [(5, True), (6, False)])
def test_at_most_five_checks_may_be_left_out(not_tried: int, has_passed: bool) -> None:
    assert verdict([Outcome.PASSED, *[Outcome.NOT_TRIED] * not_tried])[0] == has_passed


@pytest.mark.parametrize(
    ("error", "outcome"), [("exec: no such file", Outcome.FAILED), ("toomanyrequests: Limit", Outcome.NOT_TRIED)]
)
def test_a_retry_does_not_decide_whether_the_quota_is_used_up(error: str, outcome: Outcome) -> None:
    output = f" c27e182d78ca Retrying in 1 second (toomanyrequests: Limit)\nError response from daemon: {error}\n"
    engine = mock.Mock(Engine)
    engine.cli.return_value = subprocess.CompletedProcess([], 1, "", output)

    def check() -> None:
        docker(engine, "compose", "up")

    assert outcome_of(check)[0] is outcome


@pytest.mark.root
@pytest.mark.slow
def test_the_table_tells_working_images_from_broken_ones_and_from_a_used_up_quota(tmp_path: Path) -> None:
    machine = Engine()  # Only its network namespace is used.
    try:
        machine.in_namespace("ip", "address", "add", f"{ADDRESS}/32", "dev", "lo")
        with (
            standing_in(machine.name),
            running_registry(tmp_path / "registry") as registry,
            gateway_to(registry, ADDRESS) as gateway,
        ):
            for tag in "12":
                server = ["sh", "-c", "trap exit TERM; httpd -f & wait"]
                registry.push(f"{OWNER}/web", tag, busybox_image(Cmd=server, Env=["PATH=/bin", f"VERSION={tag}"]))
            (path := tmp_path / "images.toml").write_text(LIST.format(gateway=gateway, used_up=USED_UP))
            command = [sys.executable, "-m", "tests.public", str(path), f"--insecure-registry={gateway}"]
            done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    finally:
        machine.close()
    print(done.stdout, done.stderr)
    outcomes = re.findall(r"  (passed|FAILED|not tried) +\d+", done.stdout)
    assert outcomes == ["passed", "passed", "passed", "not tried", "FAILED", "FAILED", "passed", "passed"]
    assert (done.returncode, done.stdout.splitlines()[-1]) == (1, "Failed: 5 passed, 2 failed, 1 not tried.")
