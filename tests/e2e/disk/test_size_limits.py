"""`--storage-opt size=` on a file system without quotas. tests/e2e/volume/test_quota.py has one with them."""

import pytest

from tests.e2e.disk.small_disk import MB, engine_on_small_disk

pytestmark = [pytest.mark.root, pytest.mark.core]
LIMITED = ("run", "-d", "--network=none", "--storage-opt=size=8M")
FLOOD = "while :; do head -c 500000 /dev/zero >> {}; sleep 0.1; done"
"""Needs more than a minute to fill the disk, so a slow machine does not fail the test."""


def test_a_container_that_fills_the_disk_does_not_disturb_another() -> None:
    """Writers to a layer and to an anonymous volume are killed. Holes and named volumes do not count."""
    with engine_on_small_disk(800 * MB, {}) as engine:
        engine.load_busybox()
        engine.cli(*LIMITED, "--name=modest", "-v", "named:/named", "busybox", "sleep", "1000")
        engine.cli("exec", "modest", "sh", "-ec", "truncate -s 1G /holes; head -c 9000000 /dev/zero > /named/big")
        for name, path in (("layer", "/big"), ("volume", "/cache/big")):
            options = (f"--name={name}", "--restart=always", "-v", "/cache")
            engine.cli(*LIMITED, *options, "busybox", "sh", "-c", FLOOD.format(path))
        assert engine.out("wait", "layer", "volume").split() == ["137", "137"]
        for name in ("layer", "volume"):
            explanation = " ".join(engine.replay("why", name).stdout.split())
            assert f"The engine killed {name}" in explanation
            assert "--storage-opt size is 8 MiB" in explanation
            assert engine.json(f"/containers/{name}/json")["State"]["Status"] == "exited"
        assert "layer" in engine.replay("why").stdout
        engine.cli("exec", "modest", "sh", "-c", "head -c 4000000 /dev/zero > /more")
        engine.cli("rm", "-f", "modest")


def test_the_generated_files_in_etc_count() -> None:
    """They are not in the layer, and with `--network container:` they belong to another container."""
    with engine_on_small_disk(800 * MB, {}) as engine:
        engine.load_busybox()
        engine.cli("run", "-d", "--name=owner", "--network=none", "busybox", "sleep", "1000")
        script = "for file in hostname hosts resolv.conf; do head -c 3000000 /dev/zero >> /etc/$file; done; sleep 99"
        for name, network in (("own", "none"), ("shared", "container:owner")):
            options = (f"--name={name}", f"--network={network}", "--storage-opt=size=8M")
            engine.cli("run", "-d", *options, "busybox", "sh", "-c", script)
        assert engine.out("wait", "own", "shared").split() == ["137", "137"]
        engine.cli("rm", "-f", "owner")
