"""Every key and flag of dockerd is known here, and common configuration files work."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from engine.cli.main import main
from engine.config import options
from engine.config.daemon import ConfigError, RuntimeConfig
from engine.config.option_table import LEGACY_KEYS, OPTIONS
from scripts.reference.config import config_page
from tests.deadlines import PATIENCE
from tests.support.engine import Engine, running_engine
from tests.support.parts.config import load

DOCKERD: dict[str, Any] = json.loads((Path(__file__).parent / "dockerd-options.json").read_text())


def notes(*flags: str, text: str = "") -> list[str]:
    fields = {name: value for name, value in vars(options.parser().parse_args(flags)).items() if name in _FLAGS}
    return options.notes_of(fields, text)


_FLAGS = {option.flag for option in OPTIONS}


def test_every_key_and_flag_of_dockerd_is_known_and_in_the_reference() -> None:
    page = config_page()
    by_flag = {option.flag: option for option in OPTIONS if option.flag}
    for flag, key in DOCKERD["flags"].items():
        assert by_flag[flag].key == key
        assert f"`--{flag}` | `{key}` |" in page
    for short, flag in DOCKERD["short"].items():
        assert by_flag[flag].short == short
    for key in DOCKERD["keys_without_flag"]:
        assert key in LEGACY_KEYS or key in {option.key for option in OPTIONS if not option.flag}
        assert f"`{key}`" in page


NVIDIA = '{"runtimes": {"nvidia": {"args": [], "path": "nvidia-container-runtime"}}}'


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ((), NVIDIA),
        ((), '{"features": {"buildkit": true}}'),
        ((), '{"features": {"containerd-snapshotter": false, "cdi": false}}'),
        ((), '{"ip6tables": true}'),
        ((), '{"ip6tables": false}'),
        ((), '{"iptables": false, "ip6tables": false}'),
        ((), '{"min-api-version": "1.24"}'),
        ((), '{"builder": {"gc": {"enabled": true, "defaultKeepStorage": "20GB"}}}'),
        ((), '{"builder": {"Entitlements": {"network-host": true}}}'),
        ((), '{"host-gateway-ip": "10.0.0.1"}'),
        ((), '{"host-gateway-ips": ["10.0.0.1", "fd00::1"]}'),
        ((), '{"deprecated-key-path": "/etc/docker/key.json", "allow-nondistributable-artifacts": ["a:5000"]}'),
        ((), '{"storage-driver": "overlay2", "storage-opts": ["overlay2.override_kernel_check=true"]}'),
        ((), '{"cdi-spec-dirs": [""], "tls": false, "hosts": ["tcp://127.0.0.1:2375", "fd://"]}'),
        ((), '{"experimental": true, "raw-logs": true, "nri-opts": {"enable": false}}'),
        ((), '{"runtimes": {"c": {"runtimeType": "io.containerd.runc.v2", "options": {"BinaryName": "/bin/crun"}}}}'),
        ((), '{"extensions": {"enable": [], "disable": ["org.example.v1"], "configs": {"org.example.v1": {}}}}'),
        (("-H", "fd://", "--containerd=/run/containerd/containerd.sock"), ""),
        (("--host", "unix:///run/a.sock", "--host", "unix:///run/a.sock"), ""),
        (("--seccomp-profile=",), ""),
        (("--feature", "buildkit", "--feature", "containerd-snapshotter=false"), ""),
        (("--userland-proxy-path=/usr/libexec/docker-proxy", "--firewall-backend=nftables"), ""),
    ],
)  # fmt: skip
def test_common_configurations_are_accepted(flags: tuple[str, ...], text: str) -> None:
    load(*flags, text=text)


def test_each_option_without_effect_is_logged() -> None:
    """The engine must not ignore a setting silently."""
    warnings = notes("--containerd=/x", "--mtu=1400", text='{"raw-logs": true, "iptables": true}')
    assert warnings == [
        "the option containerd has no effect: containers run without containerd",
        "the option raw-logs has no effect: the engine's log always has full timestamps and no colours",
    ]
    assert notes("--network-diagnostic-port=2000") == [
        "the option network-diagnostic-port has no effect: swarm nodes do not gossip, so there are no tables to show"
    ]
    assert notes() == []


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"features": {"time-namespaces": true}}', "the option feature is not implemented by this engine: time-"),
        ('{"authorization-rules": [{"allow": ["*"]}]}', "a rule needs users"),
        ('{"extensions": {"enable": ["org.example.v1"]}}', "the option extensions is not implemented"),
        ('{"cri-containerd": true}', "the option cri-containerd is not implemented"),
        ('{"bridge-accept-fwmark": "1/"}', "invalid bridge-accept-fwmark"),
        ('{"firewall-backend": "iptables"}', "the option firewall-backend is not implemented"),
        ('{"storage-opts": ["overlay2.size=10G"]}', "the option storage-opt is not implemented"),
        ('{"builder": true}', 'invalid value "true" for builder'),
        ('{"min-api-version": "1.99"}', "maximum supported API version is"),
        ('{"min-api-version": "v1.40"}', 'without "v" prefix'),
        ('{"default-ipc-mode": "host"}', 'use "shareable" or "private"'),
        ('{"default-cgroupns-mode": "x"}', 'use "host" or "private"'),
        ('{"host-gateway-ip": "1.1.1.1", "host-gateway-ips": ["1.1.1.1"]}', "must not both be specified"),
        ('{"host-gateway-ips": ["1.1.1.1", "1.1.1.2"]}', "only one IPv4 and one IPv6"),
        ('{"runtimes": {"kata": {"runtimeType": "io.containerd.kata.v2"}}}', "runtimeType io.containerd.kata.v2"),
        ('{"runtimes": {"x": {}}}', "either a runtimeType or a path must be configured"),
        ('{"log-format": "xml"}', "invalid log format"),
        ('{"swarm-raft-heartbeat-tick": 1}', "don't match any configuration option: swarm-raft-heartbeat-tick"),
    ],
)
def test_unimplemented_options_are_refused_by_name(text: str, message: str) -> None:
    with pytest.raises(ConfigError) as refused:
        load(text=text)
    assert message in str(refused.value)


def test_values_have_the_same_meaning_as_in_dockerd() -> None:
    assert load("-H", "unix:///a", "-H", "/a", "-H", "unix:///b").hosts == ("unix:///a", "unix:///b")
    assert load("-H", "").hosts == load(text='{"hosts": []}').hosts == ("unix:///var/run/docker.sock",)
    assert load("--label", "a=1", "--label", "a=1").labels == ("a=1",)
    assert load("--seccomp-profile=").seccomp_profile == "builtin"
    assert load("--storage-driver", "overlayfs").storage_driver == "overlay2"
    assert load(text=NVIDIA).runtimes == {"nvidia": RuntimeConfig(path="nvidia-container-runtime")}


def test_a_file_with_a_byte_order_mark_is_read(tmp_path: Path) -> None:
    """PowerShell writes UTF-16 with one."""
    path = tmp_path / "daemon.json"
    for encoding in ("utf-16", "utf-8-sig"):
        path.write_bytes('{"labels": ["a=ü"]}'.encode(encoding))
        assert options.load(options.parser().parse_args(["--config-file", str(path)])).labels == ("a=ü",)


EVERYTHING = {
    "runtimes": {
        "nvidia": {"args": [], "path": "nvidia-container-runtime"},
        "wrapped": {"path": "sh", "runtimeArgs": ["-c", "exit 3"]},
    },
    "features": {"buildkit": True, "containerd-snapshotter": False}, "ip6tables": True, "min-api-version": "1.40",
    "builder": {"gc": {"enabled": True}}, "host-gateway-ip": "10.9.8.7", "deprecated-key-path": "/x",
    "default-ipc-mode": "shareable", "default-cgroupns-mode": "private", "default-stop-timeout": 1,
    "experimental": True,
    "swarm-default-advertise-addr": "127.0.0.9",
    "log-format": "json", "raw-logs": True, "seccomp-profile": "", "ip-forward-no-drop": True,
    "registry-mirrors": ["http://127.0.0.1:5001"],
}  # fmt: skip


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    path = tmp_path_factory.mktemp("etc") / "daemon.json"
    path.write_text(json.dumps(EVERYTHING))
    with running_engine("--config-file", str(path), "--containerd=/run/containerd/containerd.sock") as engine:
        yield engine


@pytest.mark.root
def test_an_engine_with_every_accepted_key_answers_docker_info(engine: Engine) -> None:
    assert "ERROR" not in engine.out("info")
    assert engine.json("/info")["Runtimes"].keys() == {"native", "runc", "io.containerd.runc.v2", "nvidia", "wrapped"}
    assert engine.json("/info")["RegistryConfig"]["Mirrors"] == ["http://127.0.0.1:5001/"]
    assert engine.json("/version")["MinAPIVersion"] == "1.40"
    status, body = engine.request("GET", "/v1.39/info")
    assert (status, b"Minimum supported API version is 1.40" in body) == (400, True)
    records = [json.loads(line) for line in engine.log.read_text().splitlines()]
    assert "the option containerd has no effect: containers run without containerd" in {
        record["msg"] for record in records
    }


@pytest.mark.root
def test_defaults_of_containers_are_the_configured_ones(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "one", "--add-host", "up:host-gateway", "busybox", "sleep", "1000")
    host = engine.json("/containers/one/json")["HostConfig"]
    assert (host["IpcMode"], host["CgroupnsMode"]) == ("shareable", "private")
    assert "10.9.8.7\tup" in engine.out("exec", "one", "cat", "/etc/hosts")
    stopped = engine.cli("stop", "one", timeout_s=8 * PATIENCE)
    assert stopped.returncode == 0


@pytest.mark.root
def test_a_runtime_is_found_by_name_and_gets_its_arguments(engine: Engine) -> None:
    missing = engine.cli("run", "--rm", "--runtime", "nvidia", "busybox", "true", check=False)
    assert "nvidia-container-runtime: no such file or directory" in missing.stderr
    result = engine.cli("run", "--rm", "--runtime", "wrapped", "busybox", "true", check=False)
    assert result.returncode not in (0, 127), result.stderr


@pytest.mark.root
def test_a_swarm_advertises_the_configured_address(engine: Engine) -> None:
    engine.post("/swarm/init", {"ListenAddr": "127.0.0.9:2377"})
    assert engine.json("/info")["Swarm"]["NodeAddr"] == "127.0.0.9"


@pytest.mark.parametrize("command", ["--validate", "dry-run"])
def test_a_misspelled_rule_is_found_before_a_start(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (file := tmp_path / "daemon.json").write_text('{"authorization-rules": [{"users": ["*"], "allow": ["a.b"]}]}')
    assert main([command, "--config-file", str(file)]) == 1
    assert "no action matches a.b" in capsys.readouterr().err


def test_the_former_names_of_options_are_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (file := tmp_path / "daemon.json").write_text('{"deployments-kept": 2}')
    assert main(["dry-run", "--config-file", str(file)]) == 1
    assert "deployments-kept" in capsys.readouterr().err
    with pytest.raises(SystemExit):
        options.parser().parse_args(["--deployment-observation=7"])
