"""Checkpoints: with CRIU if the machine has one that knows its kernel, and with a runtime that stands in for it."""

import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.engine import Engine, running_engine
from tests.support.servers.registry import tool

STAND_IN = """#!/bin/sh
# --root STATE --log FILE --log-format json checkpoint --image-path FOLDER ... ID. The test writes the outcome.
[ "$7" = checkpoint ] || exec {runc} "$@"
for id; do :; done
until [ -s "$9/outcome" ]; do [ -d "$9" ] || exit 1; sleep 0.05; done
grep -q good "$9/outcome" || {{ echo '{{"msg": "no luck"}}' >"$4"; exit 1; }}
exec {runc} --root "$2" kill "$id" KILL
"""


@pytest.fixture(scope="module")
def own(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    script = tmp_path_factory.mktemp("runtime") / "slow"
    script.write_text(STAND_IN.format(runc=tool("runc")))
    script.chmod(0o755)
    with running_engine(
        "--experimental", f"--add-runtime=runc={tool('runc')}", f"--add-runtime=slow={script}"
    ) as started:
        yield started


def test_processes_continue_where_they_were_saved(own: Engine) -> None:
    """With their memory, their output and their published port."""
    if not (criu := shutil.which("criu")) or own.in_namespace(criu, "check", check=False).returncode:
        pytest.skip("needs a CRIU that knows this kernel")
    own.stop()
    own.end_supervisor()
    own.covers["/usr/local/sbin"] = Path(criu).parent
    own.start()
    count = "httpd -h /etc; while :; do echo $((n += 1)); sleep 0.1; done"
    name = own.out("run", "-d", "--runtime=runc", "-p", "8080:80", "-v", "data:/data", "busybox", "sh", "-c", count)
    own.wait_for(lambda: own.out("logs", name))
    own.cli("checkpoint", "create", "--leave-running", name, "passing")
    own.cli("checkpoint", "create", "--leave-running", f"--checkpoint-dir={own.root}/copies", name, "copied")
    assert (own.root / "copies/copied/inventory.img").exists()
    for checkpoint in ("first", "second"):
        own.cli("checkpoint", "create", name, checkpoint)
        before = own.out("logs", name)
        own.cli("start", "--checkpoint", checkpoint, name)
        own.wait_for(lambda before=before: own.out("logs", name) != before)
    numbers = [int(line) for line in own.out("logs", name).split()]
    assert numbers == list(range(1, len(numbers) + 1))
    assert "root" in own.in_namespace("busybox", "wget", "-Y", "off", "-qO-", "http://127.0.0.1:8080/passwd").stdout
    own.cli("exec", name, "true")


@pytest.mark.slow
@pytest.mark.parametrize("outcome", ["bad", "good"])
def test_a_checkpoint_has_an_outcome_also_if_the_engine_dies(own: Engine, outcome: str) -> None:
    """A failed one leaves nothing, and the restart policy does not undo a successful one."""
    name = own.out("run", "-d", "--runtime=slow", "--restart=unless-stopped", "busybox", "sleep", "1000")
    folder, route = own.data_root / "containers" / name / "checkpoints", f"/containers/{name}/checkpoints"
    with ThreadPoolExecutor() as pool:
        request = pool.submit(own.cli, "checkpoint", "create", name, "one", check=False)
        own.wait_for((folder / f".{name}").exists)
        assert own.request("POST", route, {"CheckpointID": "two"})[0] == 409
        assert own.request("POST", f"/containers/{name}/pause")[0] == 409
        if outcome == "good":
            own.kill()
            own.start()
        (folder / f".{name}/outcome").write_text(outcome)
    if outcome == "bad":
        assert "no luck" in request.result().stderr
    else:
        own.wait_for(lambda: own.json(route) == [{"Name": "one"}])
        own.cli("wait", name)
        assert "for the checkpoint one" in own.replay("why", name).stdout
        assert own.request("POST", f"/containers/{name}/start?checkpoint=one")[0] >= 400  # it has no images
        own.cli("checkpoint", "rm", name, "one")
    assert own.json(f"/containers/{name}/json")["State"]["Running"] == (outcome == "bad")
    assert (own.json(route), list(folder.iterdir())) == ([], [])


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["none", "folder", "draft", "name"])
def test_others_cannot_redirect_a_checkpoint(own: Engine, tmp_path: Path, attack: str) -> None:
    """They put a link into the way while the dump runs, or another folder in its place before its removal."""
    name = own.out("run", "-d", "--runtime=slow", "busybox", "sleep", "1000")
    folder, shared, precious = own.data_root / "containers" / name / "checkpoints", tmp_path / "shared", tmp_path / "p"
    precious.mkdir(0o700)
    (precious / "file").touch()
    which = f"--checkpoint-dir={shared}", name, "one"
    with ThreadPoolExecutor() as pool:
        request = pool.submit(own.cli, "checkpoint", "create", *which, check=False)
        own.wait_for((folder / f".{name}").exists)
        if attack == "folder":
            shared.rmdir()
        if attack != "none":
            {"folder": shared, "draft": shared / f".{name}", "name": shared / "one"}[attack].symlink_to(precious)
        (folder / f".{name}/outcome").write_text("good")
    assert os.listdir(precious) == ["file"]
    if attack != "none":
        assert f"{folder}/one-1 instead" in request.result().stderr
        assert (folder / "one-1/outcome").exists()
        return
    assert ((shared / "one/outcome").read_text(), os.listdir(folder)) == ("good", [])
    moved = (shared / "one").rename(tmp_path / "made")
    precious.rename(shared / "one")
    assert "the folder is not the engine's own" in own.cli("checkpoint", "rm", *which, check=False).stderr
    (shared / "one").rename(precious)
    moved.rename(shared / "one")
    own.cli("checkpoint", "rm", *which)
    assert (os.listdir(shared), os.listdir(precious)) == ([], ["file"])


@pytest.mark.slow
def test_a_dump_that_hangs_is_ended(own: Engine) -> None:
    with running_engine(*own.flags, "--checkpoint-timeout=1") as hasty:
        name = hasty.out("run", "-d", "--runtime=slow", "busybox", "sleep", "1000")
        assert "timed out after 1 s" in hasty.cli("checkpoint", "create", name, "one", check=False).stderr
        assert os.listdir(hasty.data_root / "containers" / name / "checkpoints") == []
        hasty.cli("exec", name, "true")


def test_what_cannot_be_saved_or_restored_is_refused(own: Engine, tmp_path: Path) -> None:
    (tmp_path / "precious").mkdir()
    own.cli("create", "--name=native", "--runtime=native", "busybox", "true")
    own.cli("create", "--name=oci", "--runtime=runc", "busybox", "true")
    for status, method, path, body in (
        (501, "POST", "native/checkpoints", {"CheckpointID": "one"}),
        (409, "POST", "oci/checkpoints", {"CheckpointID": "one"}),
        (400, "POST", "oci/checkpoints", {"CheckpointID": "../one"}),
        (400, "POST", "oci/checkpoints", {"CheckpointID": "one", "CheckpointDir": "here"}),
        (404, "DELETE", f"oci/checkpoints/precious?dir={tmp_path}", None),
        (404, "POST", "oci/start?checkpoint=one", None),
        (403, "POST", "oci/start?checkpoint=one&checkpoint-dir=/x", None),
    ):
        assert own.request(method, f"/containers/{path}", body)[0] == status, path


def test_info_has_the_features_of_a_runtime(own: Engine) -> None:
    """Since API 1.44."""
    assert (
        '"ociVersionMin":'
        in own.json("/info")["Runtimes"]["runc"]["status"]["org.opencontainers.runtime-spec.features"]
    )
    assert "status" not in own.json("/v1.43/info")["Runtimes"]["runc"]
