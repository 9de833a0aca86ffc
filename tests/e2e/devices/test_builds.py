"""`RUN --device`, with the CDI specifications of a made-up GPU."""

import json
from pathlib import Path

import pytest

from tests.support.builds.buildx import build
from tests.support.builds.classic import write
from tests.support.clients.buildx import install_current_buildx
from tests.support.engine import Engine
from tests.support.servers.device_host import CDI_FOLDER, DeviceHost

pytestmark = pytest.mark.root
PROBE = "echo $GPU $(head -c 4 /dev/nvidia0 | wc -c) > /tmp/seen"


def seen(engine: Engine, folder: Path, device: str, *options: str) -> str:
    """Return what a step with a device has seen, or the output of the build if it fails."""
    install_current_buildx(engine)
    write(folder, {"Dockerfile": f"FROM busybox\nUSER 1000\nRUN --device={device} {PROBE}\n"})
    done = engine.cli("build", "--progress=plain", "-tprobe", *options, str(folder), check=False)
    return done.stderr if done.returncode else engine.out("run", "--rm", "probe", "cat", "/tmp/seen")


@pytest.mark.parametrize("has_hook", [False, True])
def test_a_step_gets_the_devices_that_its_client_allows(
    host: DeviceHost, engine: Engine, tmp_path: Path, has_hook: bool
) -> None:
    """With a hook, as NVIDIA's specifications have, runc runs the step. The entitlement also guards a cached step."""
    engine.post("/build/prune?all=1")
    host.specify_gpu(env=["GPU=yes"], **({} if has_hook else {"hooks": []}))
    assert seen(engine, tmp_path, "nvidia.com/gpu=0", "--allow=device") == "yes 4"
    assert engine.out("run", "--rm", "probe", "sh", "-c", "echo $GPU; ls /dev | grep nvidia || true") == ""
    for options in ((), ("--allow=device=nvidia.com/gpu=all",)):
        refusal = seen(engine, tmp_path, "nvidia.com/gpu=0", *options)
        assert "device nvidia.com/gpu=0 is requested by the build but not allowed" in refusal


def test_a_missing_device_fails_the_build_only_if_it_is_required(
    host: DeviceHost, engine: Engine, tmp_path: Path
) -> None:
    """A result that was made without the device does not serve a build that has it."""
    assert 'required device "gpu" is not registered' in seen(engine, tmp_path, "gpu,required", "--allow=device")
    assert seen(engine, tmp_path, "gpu") == "0"
    assert "the optional device gpu is not registered" in build(engine, tmp_path)
    annotations = {"org.mobyproject.buildkit.device.class": "gpu", "org.mobyproject.buildkit.device.autoallow": "true"}
    device = {"name": "one", "annotations": annotations, "containerEdits": {"env": ["GPU=annotated"]}}
    document = {"cdiVersion": "0.7.0", "kind": "example.com/gpu", "devices": [device]}
    host.path(f"{CDI_FOLDER}/example.json").write_text(json.dumps(document))
    assert seen(engine, tmp_path, "gpu") == "annotated 0"
