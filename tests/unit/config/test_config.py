"""Flags, daemon.json, and their combination."""

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from engine.api.http.listener import serve_api
from engine.cli.main import main
from engine.config import options
from engine.config.daemon import AddressPool, ConfigError, DaemonConfig, RuntimeConfig
from engine.config.option_table import OPTIONS
from engine.daemon.listeners import close_listeners, open_listeners
from engine.daemon.pidfile import pidfile
from engine.daemon.systemd import READY, notify
from scripts.reference.config import config_page
from tests.deadlines import DEADLINE_S
from tests.support.parts.config import load
from tests.unit.api.harness import small_app, store

ROOT = Path(__file__).parents[3]


def test_an_empty_configuration_gives_the_defaults() -> None:
    assert load() == DaemonConfig()
    assert load().data_root == "/var/lib/ishmael"
    assert load().live_restore


def test_a_rootless_engine_has_dockers_pools_and_room_for_500_networks() -> None:
    pools = load("--rootless").default_address_pools
    assert pools[:-1] == load().default_address_pools
    assert sum(2 ** (pool.size - int(pool.base.partition("/")[2])) for pool in pools) > 500
    assert len(load("--rootless", "--default-address-pool=base=10.1.0.0/16,size=24").default_address_pools) == 1


def test_flags_set_their_fields() -> None:
    config = load(
        "-H", "unix:///run/a.sock", "-H", "tcp://127.0.0.1:2375", "-D", "--iptables=false",
        "--default-shm-size", "128M",
        "--add-runtime", "crun=/usr/bin/crun", "--default-runtime=crun", "--log-opt", "max-size=1m", "--label", "a=b",
        "--default-ulimit", "nofile=1024:2048", "--default-address-pool", "base=10.10.0.0/16,size=24",
        "--exec-opt", "native.cgroupdriver=cgroupfs", "--experimental=false",
        "--default-network-opt", "bridge=a=1", "--default-network-opt", "bridge=b=2", "--ipv6", "-b", "br7",
    )  # fmt: skip
    assert config.hosts == ("unix:///run/a.sock", "tcp://127.0.0.1:2375")
    assert (config.debug, config.iptables, config.default_shm_size_bytes) == (True, False, 128 << 20)
    assert config.runtimes == {"crun": RuntimeConfig(path="/usr/bin/crun")}
    assert config.default_network_opts == {"bridge": {"a": "1", "b": "2"}}
    assert (config.ipv6, config.bridge) == (True, "br7")
    assert (config.log_opts, config.labels) == ({"max-size": "1m"}, ("a=b",))
    assert (config.default_ulimits[0].name, config.default_ulimits[0].hard) == ("nofile", 2048)
    assert config.default_address_pools == (AddressPool(base="10.10.0.0/16", size=24),)


def test_an_insecure_registry_may_have_a_scheme() -> None:
    config = load(text='{"insecure-registries": ["http://registry.lan:5000", "HTTPS://harbor", "10.0.0.0/8"]}')
    assert config.insecure_registries == ("registry.lan:5000", "harbor", "10.0.0.0/8")


def test_the_file_sets_the_same_fields_by_its_keys() -> None:
    config = load(
        text="""{"debug": true, "registry-mirrors": ["https://m.example"], "runtimes": {"x": {"path": "/x"}},
        "default-address-pools": [{"base": "10.0.0.0/8", "size": 16}], "default-ulimits": {"nofile":
        {"Name": "nofile", "Soft": 1, "Hard": 2}}, "live-restore": false, "default-shm-size": "64M"}"""
    )
    assert (config.debug, config.live_restore, config.registry_mirrors) == (True, False, ("https://m.example",))
    assert config.runtimes["x"].path == "/x"
    assert config.default_ulimits[0].soft == 1


@pytest.mark.parametrize(
    ("flags", "text", "message"),
    [
        ((), '{"debgu": true}', "the following directives don't match any configuration option: debgu"),
        (
            ("--log-level", "debug"),
            '{"log-level": "info"}',
            "the following directives are specified both as a flag and in the configuration file: "
            "log-level: (from flag: debug, from file: info)",
        ),
        (("--label", "a=b"), '{"labels": ["c=d"]}', 'labels: (from flag: ["a=b"], from file: ["c=d"])'),
        ((), '{"debug": 7', "Expecting"),
        ((), '{"debug": "maybe"}', 'invalid value "maybe" for debug'),
        (("--log-level", "loud"), "", "invalid logging level: loud"),
        (("--max-concurrent-downloads", "-1"), "", "invalid max concurrent downloads: -1"),
        (("--storage-driver", "btrfs"), "", "use overlay2 or vfs"),
        (("--cri-containerd",), "", "the option cri-containerd is not implemented by this engine"),
        (("--metrics-addr", "nowhere"), "", "a port is needed"),
        ((), '{"default-gateway": "router"}', "invalid default-gateway: router is not an ip address"),
        (("--default-gateway-v6", "10.0.0.1"), "", "10.0.0.1 is not an IPv6 address"),
        (("-b", "br7", "--bip6", "fd00::1/64"), "", "You specified -b & --bip6, mutually exclusive options"),
        (("--bip6", "10.0.0.1/24"), "", "10.0.0.1/24 is not an IPv6 address"),
        (("--fixed-cidr", "10.0.0.0"), "", "invalid fixed-cidr"),
        (("--fixed-cidr-v6", "fe80::/16"), "", "clash with the Link-Local prefix"),
        (("--mtu", "-1"), "", "invalid default MTU: -1"),
        (("--default-network-opt", "bridge=mtu"), "", "expected key=value"),
        (("--exec-opt", "native.cgroupdriver=none"), "", "native.cgroupdriver option none not supported"),
        (("--exec-opt", "isolation=x"), "", "unknown option: 'isolation'"),
        (("--bip", "172.17.0.0/16"), "", "invalid bip"),
        (("--label", "a=1", "--label", "a=2"), "", "conflict labels for a=2 and a=1"),
        (("--default-runtime", "kata"), "", "specified default runtime 'kata' does not exist"),
        (("-H", "ftp://x"), "", "unsupported proto"),
        (("--registry-mirror", "m.example"), "", "no scheme specified"),
        (("--insecure-registry", "registry.lan:5000/"), "", "insecure registry registry.lan:5000/ is not valid"),
        (("--insecure-registry", "tcp://registry.lan"), "", "should not contain '://'"),
        (("--dns", "nowhere"), "", "nowhere is not an ip address"),
        (("--shutdown-timeout", str(2**70)), "", "value out of range"),
        ((), f'{{"history-low-days": {10**400}}}', "value out of range"),
        ((), f'{{"default-shm-size": {2**64}}}', "value out of range"),
        (("--icc=false", "--iptables=false"), "", "Please set --icc or --iptables to true"),
    ],
)
def test_invalid_values_are_refused_with_dockerds_messages(flags: tuple[str, ...], text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=r".*") as refused:
        load(*flags, text=text)
    assert message in str(refused.value)


def test_all_errors_in_a_file_are_reported_together() -> None:
    with pytest.raises(ConfigError) as refused:
        load("--debug", text='{"foo": 1, "bar": 2, "mtu": "wide", "ipv6": "perhaps", "debug": true}')
    message = str(refused.value)
    assert all(word in message for word in ("bar, foo", '"wide" for mtu', '"perhaps" for ipv6', "debug: (from flag"))


def test_dockerds_runtime_name_is_an_alias_of_the_native_runtime() -> None:
    assert load("--default-runtime", "runc").default_runtime == "runc"
    assert load("--add-runtime", "runc=/x", "--default-runtime", "runc").runtimes["runc"].path == "/x"


def test_runtimes_of_flag_and_file_are_merged() -> None:
    config = load("--add-runtime", "a=/a", text='{"runtimes": {"b": {"path": "/b", "runtimeArgs": ["--x"]}}}')
    assert set(config.runtimes) == {"a", "b"}
    assert config.runtimes["b"].runtime_args == ("--x",)


def test_every_field_has_exactly_one_option() -> None:
    fields = [option.field for option in OPTIONS if option.implemented]
    assert sorted([*fields, "config_file"]) == sorted(DaemonConfig.__struct_fields__)
    assert len({option.key for option in OPTIONS}) == len(OPTIONS)


def test_the_reference_page_is_up_to_date() -> None:
    assert (ROOT / "docs/reference/config.md").read_text() == config_page()


@pytest.mark.parametrize(("text", "status"), [('{"debug": true}', 0), ('{"debug": 1, "x": 2}', 1), ("", 0)])
def test_validate_checks_the_configuration_without_starting(tmp_path: Path, text: str, status: int) -> None:
    file = tmp_path / "daemon.json"
    file.write_text(text)
    done = run("--validate", "--config-file", str(file))
    assert done.returncode == status
    assert ("configuration OK" in done.stdout) == (status == 0)
    if status:
        assert f"unable to configure the daemon with file {file}" in done.stderr


def test_a_missing_file_is_an_error_only_when_it_was_named(tmp_path: Path) -> None:
    assert run("--validate", "--config-file", str(tmp_path / "none.json")).returncode == 1
    assert run("--version").stdout.startswith("Ishmael version ")


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "engine", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)


def test_a_second_engine_on_the_same_pidfile_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "run" / "engine.pid"
    with pidfile(str(path)):
        assert path.read_text() == str(os.getpid())
    assert not path.exists()
    path.write_text("1")
    with pytest.raises(ConfigError, match="process with PID 1 is still running"), pidfile(str(path)):
        pass
    path.write_text("999999999")
    with pidfile(str(path)):
        assert path.read_text() == str(os.getpid())


def test_a_unix_socket_has_mode_0660_and_its_file_is_deleted_on_close(tmp_path: Path) -> None:
    path = tmp_path / "new" / "engine.sock"
    sockets = open_listeners([f"unix://{path}"], group="no-such-group")
    assert stat.S_IMODE(path.stat().st_mode) == 0o660
    with pytest.raises(ConfigError, match="another process is listening there"):
        open_listeners([f"unix://{path}"], group="")
    close_listeners(sockets)
    assert not path.exists()


async def test_the_socket_file_is_deleted_when_the_engine_ends(tmp_path: Path) -> None:
    path = tmp_path / "engine.sock"
    sockets = open_listeners([f"unix://{path}"], group="")
    async with trio.open_nursery() as nursery:
        await nursery.start(serve_api, small_app(store()), sockets)
        nursery.cancel_scope.cancel()
    close_listeners(sockets)
    assert not path.exists()


def test_a_socket_left_over_by_a_dead_engine_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "engine.sock"
    for sock in open_listeners([f"unix://{path}"], group=""):
        sock.close()
    assert path.exists()
    close_listeners(open_listeners([f"unix://{path}"], group=""))


def test_an_empty_folder_left_by_an_early_bind_mount_is_replaced_by_the_socket(tmp_path: Path) -> None:
    path = tmp_path / "engine.sock"
    (path / "data").mkdir(parents=True)
    with pytest.raises(ConfigError, match="Directory not empty"):
        open_listeners([f"unix://{path}"], group="")
    (path / "data").rmdir()
    sockets = open_listeners([f"unix://{path}"], group="")
    assert path.is_socket()
    close_listeners(sockets)


def test_several_hosts_are_opened_or_none(tmp_path: Path) -> None:
    unix = f"unix://{tmp_path}/engine.sock"
    sockets = open_listeners([unix, "tcp://127.0.0.1:0"], group="")
    assert [sock.family.name for sock in sockets] == ["AF_UNIX", "AF_INET"]
    close_listeners(sockets)
    with pytest.raises(ConfigError, match="socket activation"):
        open_listeners([unix, "fd://"], group="", environment={})


def test_an_address_that_the_host_does_not_have_yet_is_listened_at() -> None:
    sockets = open_listeners(["tcp://203.0.113.77:0"], group="")
    assert sockets[0].getsockname()[0] == "203.0.113.77"
    close_listeners(sockets)


def test_sockets_of_systemd_are_taken_over(tmp_path: Path) -> None:
    code = (
        "import os, socket; from engine.daemon.listeners import open_listeners; "
        "os.environ['LISTEN_PID'] = str(os.getpid()); "
        "sockets = open_listeners(['fd://'], group=''); print(sockets[0].getsockname()[0], sockets[0].fileno())"
    )
    shell = f'exec {sys.executable} -c "{code}" 3<&{{fd}}'
    import socket

    with socket.create_server(("127.0.0.1", 0)) as server:
        done = subprocess.run(
            ["bash", "-c", shell.format(fd=server.fileno())],
            cwd=ROOT,
            env={**os.environ, "LISTEN_FDS": "1"},
            pass_fds=[server.fileno()],
            capture_output=True,
            text=True,
            timeout=2 * DEADLINE_S,
        )
    assert done.stdout == "127.0.0.1 3\n", done.stderr


def test_the_service_manager_is_notified_of_readiness(tmp_path: Path) -> None:
    import socket

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        assert notify(READY, {"NOTIFY_SOCKET": str(tmp_path / "notify")})
        assert manager.recv(100) == b"READY=1"
    assert not notify(READY, {})


def test_with_tlsverify_and_no_host_the_engine_listens_where_the_cli_looks() -> None:
    assert options.merge({}, '{"tlsverify": true}').hosts == ("tcp://localhost:2376",)


def test_hosts_in_the_file_add_to_the_sockets_of_systemd() -> None:
    text = '{"hosts": ["tcp://127.0.0.1:2375"]}'
    assert load("-H", "fd://", text=text).hosts == ("fd://", "tcp://127.0.0.1:2375")
    with pytest.raises(ConfigError, match="both as a flag and"):
        load("-H", "unix:///run/a.sock", text=text)


@pytest.mark.parametrize(
    ("text", "flags", "message"),
    [
        ('{"hosts": ["tcp://0.0.0.0:2375"]}', "-H fd://", "without TLS"),
        ('{"tlsverify": true, "tlscert": "/missing.pem"}', "-H fd://", "/missing.pem"),
        ('{"debug": true}', "-H fd:// $OPTIONS --debug", "both as a flag and"),
    ],
)
def test_validate_refuses_the_configurations_that_the_service_would_refuse(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    text: str,
    flags: str,
    message: str,
) -> None:
    (tmp_path / "daemon.json").write_text(text)
    shown = f"{{ path=/bin/ishmaeld ; argv[]=/bin/ishmaeld {flags} --config-file={tmp_path}/daemon.json ; pid=0 }}"
    (tmp_path / "systemctl").write_text(f"#!/bin/sh\necho '{shown}'\n")
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    assert main(["--validate"]) == 1
    assert message in capsys.readouterr().err
