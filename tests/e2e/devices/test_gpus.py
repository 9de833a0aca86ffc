"""`--gpus`, CDI devices and NVIDIA's runtime, with stand-ins for the GPU and for NVIDIA's programs."""

from pathlib import Path

import pytest

from tests.sampling import sample_size
from tests.support.commands.errors import refusal
from tests.support.engine import Engine, running_engine
from tests.support.servers.device_host import CDI_FOLDER, HOOK, WRAPPER, DeviceHost
from tests.support.servers.recording_runc import RecordingRunc

HOOK_NAME = "nvidia-container-runtime-hook"
READ_GPU = "head -c 3 /dev/nvidia0 | wc -c"


def run(engine: Engine, options: str, script: str) -> str:
    return engine.out("run", "--rm", "--network=none", *options.split(), "busybox", "sh", "-c", script)


def test_nvidias_runtime_gives_a_container_the_gpu(host: DeviceHost, engine: Engine) -> None:
    host.install("nvidia-container-runtime", WRAPPER)
    assert run(engine, "--runtime=nvidia", READ_GPU) == "3"


@pytest.mark.parametrize(
    ("options", "script", "seen"),
    [
        ("--ulimit=core=-1", "ulimit -c", "unlimited"),
        ("--privileged", "grep ^CapEff /proc/self/status", "OWN"),
    ],
)
def test_a_gpu_can_be_combined_with_the_options_of_nvidias_guides(
    host: DeviceHost, engine: Engine, options: str, script: str, seen: str
) -> None:
    """A privileged container gets the capabilities that the engine has, which need not be all."""
    host.specify_gpu()
    own = next(line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith("CapEff"))
    container = engine.out("run", "-d", "--gpus=all", options, "busybox", "sleep", "999")
    assert engine.out("exec", container, "sh", "-c", f"{READ_GPU}; {script}") == f"3\n{seen.replace('OWN', own)}"


@pytest.mark.parametrize(
    ("request_", "variables"),
    [
        ("all", "all"),
        ("2", "0,1"),
        ("device=GPU-3a23c669", "GPU-3a23c669"),
        ('all,"capabilities=compute,utility"', "all compute,utility"),
    ],
)
def test_without_a_specification_nvidias_hook_provides_the_gpu(
    host: DeviceHost, engine: Engine, request_: str, variables: str
) -> None:
    host.install(HOOK_NAME, HOOK)
    script = f"echo $({READ_GPU}) $NVIDIA_VISIBLE_DEVICES $NVIDIA_DRIVER_CAPABILITIES"
    assert run(engine, f"--gpus={request_}", script) == f"3 {variables}"


def test_the_hook_provides_a_gpu_that_the_specification_lacks(host: DeviceHost, engine: Engine) -> None:
    host.specify_gpu()
    assert "unresolvable CDI devices nvidia.com/gpu=1" in refusal(engine, "run", "--gpus=device=1", "busybox")
    host.install(HOOK_NAME, HOOK)
    assert run(engine, "--gpus=device=1", "echo $NVIDIA_VISIBLE_DEVICES") == "1"
    assert run(engine, "--gpus=device=0", "echo $NVIDIA_VISIBLE_DEVICES") == ""


def test_the_error_says_what_a_host_without_a_gpu_lacks(host: DeviceHost, engine: Engine) -> None:
    assert f"no CDI specification for nvidia.com/gpu and no {HOOK_NAME}" in refusal(
        engine, "run", "--gpus=1", "busybox"
    )


@pytest.mark.parametrize("driver", ["", "nvidia"])
def test_a_request_need_not_have_the_capability_gpu(host: DeviceHost, engine: Engine, driver: str) -> None:
    host.specify_gpu()
    request = {"Driver": driver, "Count": 1, "Capabilities": [["compute", "utility"]]}
    body = {"Image": "busybox", "Cmd": ["sh", "-c", READ_GPU], "HostConfig": {"DeviceRequests": [request]}}
    assert engine.out("start", "--attach", engine.post("/containers/create", body)["Id"]) == "3"


@pytest.mark.parametrize("runtime", ["native", "oci"])
def test_a_cdi_node_has_the_specified_numbers_and_belongs_to_the_user(
    host: DeviceHost, engine: Engine, runtime: str
) -> None:
    nodes = [
        {"path": "/dev/absent", "type": "c", "major": 1, "minor": 7},
        {"path": "/dev/nvidia0"},
        {"path": "/dev/dri/card0", "uid": 0, "gid": 44, "fileMode": 0o600},
    ]
    host.specify_gpu(deviceNodes=nodes, hooks=[])
    script = "stat -c '%t:%T %a %u:%g' /dev/absent /dev/nvidia0 /dev/dri/card0"
    seen = run(engine, f"--runtime={runtime} --gpus=all --user=1000:2000", script)
    assert seen.splitlines() == ["1:7 666 1000:2000", "1:5 660 1000:2000", "1:5 600 0:44"]


def test_an_exec_gets_the_groups_of_a_cdi_device(host: DeviceHost, engine: Engine) -> None:
    host.specify_gpu(additionalGids=[44], hooks=[])
    engine.cli("run", "-d", "--name=box", "--network=none", "--gpus=all", "--user=1000", "busybox", "sleep", "1000")
    assert "44" in engine.out("exec", "box", "id", "-G").split()
    engine.cli("rm", "-f", "box")


def test_a_users_bind_wins_over_the_mounts_of_a_device(host: DeviceHost, engine: Engine) -> None:
    """The mount below the bind must not leave a mount point in the user's folder either."""
    host.path("/srv/library").write_text("of the vendor")
    paths = ("/lib/libgpu.so", "/data/libgpu.so", "/lib/libother.so")
    host.specify_gpu(mounts=[{"hostPath": "/srv/library", "containerPath": path} for path in paths])
    before = host.files()
    script = "cat /lib/libgpu.so; echo; ls /data; cat /lib/libother.so"
    seen = run(engine, "--gpus=all -v /srv/data/f:/lib/libgpu.so -v /srv/data:/data", script)
    assert seen.splitlines() == ["of the host", "f", "of the vendor"]
    assert host.files() == before


@pytest.mark.current_cli
def test_the_refusal_of_a_native_feature_names_the_gpu(host: DeviceHost, engine: Engine) -> None:
    host.specify_gpu()
    message = refusal(engine, "run", "--gpus=all", "--mount=type=image,source=busybox,target=/image", "busybox")
    assert "a mount of a subpath or of an image together with a GPU" in message


def test_runc_gets_a_configuration_that_is_valid_by_the_schema(host: DeviceHost, tmp_path: Path) -> None:
    runc = RecordingRunc(tmp_path)
    host.specify_gpu(mounts=[{"hostPath": "/srv/data", "containerPath": "/vendor"}], additionalGids=[44])
    host.install(HOOK_NAME, HOOK)
    options = (
        "--runtime=recording --ulimit=core=-1 -m=64m --memory-swap=-1 --pids-limit=-1 --cpus=1 --read-only --tty "
        "-v /srv/data:/data:ro,rslave --tmpfs=/t --device=/dev/dri --sysctl=kernel.shmmax=1000"
    )
    flags = (f"--add-runtime=recording={runc.path}", f"--cdi-spec-dir={CDI_FOLDER}")
    with running_engine(*flags, enter_host=host.enter) as engine:
        for gpus in ("all", "device=1"):
            engine.cli("run", f"--gpus={gpus}", *options.split(), "busybox", "true")
    assert len(list(tmp_path.glob("*.json"))) == 2
    assert runc.violations() == []


@pytest.mark.slow
@pytest.mark.real_processes
def test_several_containers_with_a_gpu_start_at_a_boot(host: DeviceHost) -> None:
    """Each start reads the CDI specifications in a thread of its own."""
    host.specify_gpu()
    flags = (f"--cdi-spec-dir={CDI_FOLDER}", "--live-restore=false")
    with running_engine(*flags, enter_host=host.enter) as engine:
        for _ in range(3):
            engine.cli("run", "-d", "--gpus=all", "--restart=always", "--stop-signal=KILL", "busybox", "sleep", "999")
        for _ in range(sample_size(2, long=50)):
            engine.restart()
            engine.wait_for(lambda: len(engine.json('/containers/json?filters={"status":["running"]}')) == 3)
