"""`--privileged` with `userns=auto`: what such a container can do, and the classic ways out, which must all fail.

Every attempt is harmless if it succeeds: it opens a file without writing, or passes arguments that the kernel refuses.
tests/programs/test_sandboxes.py runs engines inside.
"""

import io
import json
import os
import platform
import stat
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.support.clients.in_container import HOST_PROGRAMS
from tests.support.engine import ROOT, Engine, running_engine
from tests.support.images import busybox_layer, image_of
from tests.support.network.internet import EVIL, Internet
from tests.support.security.egress import LIST, Box, attack, why
from tests.support.security.own_ids import BASE, OWN, refusal, shell
from tests.support.security.sandboxes import (
    AS_AN_ENGINE,
    FREEZER,
    IS_V2,
    MEMORY,
    MEMORY_MAX,
    SANDBOX,
    add_inner_network,
    cgroups_of,
    inside,
    start,
)
from tests.support.security.user_namespaces import copy_of_etc

pytestmark = pytest.mark.root
LIMITS = ("--memory=64m", "--memory-swap=64m", "--pids-limit=50", "--cpus=0.5")


def test_a_sandbox_has_all_capabilities_in_its_own_namespaces(engine: Engine) -> None:
    """Mounts, namespaces, links, sysctls and cgroups, as an engine needs them."""
    start(engine, "job", "-v", "/data")
    script = f"""{AS_AN_ENGINE}
        cd /data; mkdir lower upper work root; cp -a /bin lower
        mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work,userxattr overlay root; mkdir root/proc root/old
        unshare -mpnf sh -ec 'mount -t proc proc root/proc; cd root; pivot_root . old; cat /proc/1/comm'
        ip link add inner type bridge; echo 1 > /proc/sys/net/ipv4/ip_forward
        mkdir {MEMORY}/inner; echo 33554432 > {MEMORY}/inner/{MEMORY_MAX}; echo $$ > {MEMORY}/inner/cgroup.procs
        grep -c :/inner /proc/self/cgroup; awk '{{print $2}}' /proc/self/uid_map
    """
    program, cgroups, root = inside(engine, "job", script)
    assert (program in ("sh", "cat"), cgroups, int(root) >= BASE) == (True, "1", True)
    assert engine.out("exec", "--privileged", "job", "id", "-u") == "0"


@pytest.mark.parametrize("is_running", [True, False])
def test_a_copy_out_of_a_sandbox_has_no_privileged_program_but_an_export_has(
    engine: Engine, tmp_path: Path, is_running: bool
) -> None:
    capability = "SCHILY.xattr.security.capability"
    pid = start(engine, "job")
    inside(engine, "job", "mkdir /out; cp /bin/busybox /out/setuid; cp /bin/busybox /out/capable; chmod 6755 /out/s*")
    set_capability = "import os; os.setxattr('capable', 'security.capability', b'\\1\\0\\0\\2\\x80'.ljust(20, b'\\0'))"
    as_its_root = ("nsenter", f"--target={pid}", "--user", f"--wd=/proc/{pid}/root/out")
    subprocess.run([*as_its_root, "/usr/bin/python3", "-c", set_capability], check=True)
    if not is_running:
        engine.cli("kill", "job")
    engine.cli("cp", "job:/out", str(tmp_path))
    assert stat.S_IMODE((tmp_path / "out/setuid").stat().st_mode) == 0o755
    assert "security.capability" not in os.listxattr(tmp_path / "out/capable")
    with tarfile.open(fileobj=io.BytesIO(engine.request("GET", "/containers/job/export")[1])) as export:
        assert export.getmember("out/setuid").mode == 0o6755
        assert capability in export.getmember("out/capable").pax_headers


def load_image_with_nodes(engine: Engine, *nodes: tuple[str, bytes, str]) -> None:
    """Load the image `nodes`. A node is (path, type in a tar file, "major:minor")."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        for name, kind, numbers in nodes:
            node = tarfile.TarInfo(name)
            node.type, node.mode = kind, 0o666
            node.devmajor, node.devminor = map(int, numbers.split(":"))
            tar.addfile(node)
    image = image_of(busybox_layer(), layer.getvalue(), Env=["PATH=/bin"])
    assert engine.request("POST", "/images/load", image.docker_archive("nodes:latest"))[0] == 200


def test_device_nodes_of_an_image_do_not_open_even_with_a_device_rule(engine: Engine) -> None:
    """Neither in the root nor in a volume. A `--device` still works."""
    if os.statvfs(engine.root).f_flag & os.ST_NODEV:
        pytest.skip("no device opens in the temporary folder, so a refusal would prove nothing: set TMPDIR")
    load_image_with_nodes(engine, ("zero", tarfile.CHRTYPE, "1:5"), ("data/zero", tarfile.CHRTYPE, "1:5"))
    options = ("--device-cgroup-rule=c 1:5 rwm", "--device=/dev/zero:/dev/given", "--volume=/data")
    script = """
        for mount in / /data; do mount -o remount,bind,dev $mount; done
        for node in /zero /data/zero /dev/given; do [ -c $node ] || echo missing; (: < $node) && echo $node; done
    """

    def opened(*mode: str) -> list[str]:
        return engine.out("run", "--rm", *mode, *options, "nodes", "sh", "-c", script).split()

    assert opened() == ["/zero", "/data/zero", "/dev/given"]
    assert opened(*OWN) == opened(*SANDBOX) == ["/dev/given"]
    engine.cli("rmi", "nodes")


@pytest.mark.current_cli
def test_device_nodes_do_not_open_in_mounted_images_subpaths_or_own_mounts(engine: Engine) -> None:
    load_image_with_nodes(engine, ("data/zero", tarfile.CHRTYPE, "1:5"), ("data/sub/zero", tarfile.CHRTYPE, "1:5"))
    engine.cli("run", "--rm", "--volume=filled:/data", "nodes", "true")
    mounts = (
        "--mount=type=image,src=nodes,dst=/image",
        "--mount=type=image,src=nodes,dst=/part,image-subpath=data",
        "--mount=type=volume,src=filled,dst=/sub,volume-subpath=sub",
    )
    start(engine, "job", "--device-cgroup-rule=c 1:5 rwm", *mounts)
    script = """
        mkdir /overlay /bind; mount -t overlay -o lowerdir=/image/data:/sub overlay /overlay
        mount --bind /sub /bind; mount -o remount,bind,dev /bind || true
        for node in /image/data/zero /part/zero /sub/zero /overlay/zero /bind/zero; do
            [ -c $node ]; if (: < $node); then echo $node; fi
        done
    """
    assert inside(engine, "job", script) == []
    engine.cli("rm", "-f", "job")
    engine.cli("rmi", "nodes")


def test_a_sandbox_has_only_harmless_devices(engine: Engine) -> None:
    """No disk and no /dev/mem, not by mknod, by devtmpfs, or as a node in its image."""
    disk = next(Path("/sys/class/block").iterdir()).joinpath("dev").read_text()
    load_image_with_nodes(engine, ("disk", tarfile.BLKTYPE, disk), ("kmsg", tarfile.CHRTYPE, "1:11"))
    script = f"""
        find /dev -type b -o -type c
        mknod /dev/disk b {disk.strip().replace(":", " ")} && echo mknod
        mknod /dev/mem c 1 1 && echo mem
        mkdir /host; mount -t devtmpfs none /host && echo devtmpfs
        for file in /sys/fs/cgroup/devices/devices.allow; do echo a > $file && echo allowed; done
        for node in /disk /kmsg; do (: < $node) && echo $node; done
        for node in /dev/net/tun; do [ ! -e $node ] || (: <> $node) || echo closed; done
    """
    usual = {f"/dev/{name}" for name in ("null", "zero", "full", "random", "urandom", "tty", "pts/ptmx")}
    harmless = set(filter(os.path.exists, ("/dev/net/tun",)))
    assert set(engine.out("run", "--rm", *SANDBOX, "nodes", "sh", "-c", script).split()) == usual | harmless
    engine.cli("rmi", "nodes")


def test_a_sandbox_cannot_make_the_kernel_run_a_program(engine: Engine) -> None:
    """`core_pattern`, `modprobe`, `uevent_helper` and `release_agent`, also through mounts of its own."""
    script = """
        mkdir /p /s /c /n /d; mount -t proc proc /p; mount -t sysfs sysfs /s
        mount -t cgroup -o memory cgroup /c; mount -t debugfs none /d && echo debugfs
        for file in /proc/sys/kernel/core_pattern /p/sys/kernel/core_pattern /p/sys/kernel/modprobe \
            /p/sys/kernel/hotplug /p/sysrq-trigger /p/sys/vm/drop_caches /sys/kernel/uevent_helper \
            /s/kernel/uevent_helper /s/class/mem/null/uevent /sys/fs/cgroup/*/release_agent /c/release_agent; do
            [ -e $file ] && (: >> $file) && echo $file
        done
        for file in /p/kcore /p/kmsg /p/kpageflags; do (: < $file) && echo $file; done
        mount -t cgroup -o none,name=escape cgroup /n && echo hierarchy
        [ -e /p/self ] && [ -e /s/kernel ] && echo mounted
    """
    assert shell(engine, script, *SANDBOX) == ["mounted"]


def test_modules_bpf_and_file_handles_are_refused(engine: Engine) -> None:
    """By the seccomp profile, before the kernel looks at the arguments."""
    tables = json.loads((ROOT / "engine/drivers/linux/seccomp/data/syscalls.json").read_text())
    numbers = tables[f"SCMP_ARCH_{platform.machine().upper()}"]
    expected = dict.fromkeys(("init_module", "finit_module", "delete_module", "bpf", "perf_event_open"), "EPERM")
    expected |= dict.fromkeys(("open_by_handle_at", "kexec_load", "io_uring_setup", "userfaultfd"), "EPERM")
    expected |= {"keyctl": "ENOSYS", "pivot_root": "EFAULT"}
    program = f"""
import ctypes, errno
for number in {[numbers[name] for name in expected]}:
    ctypes.CDLL(None, use_errno=True).syscall(number, *[ctypes.c_long(-1)] * 5)
    print(errno.errorcode[ctypes.get_errno()])
"""
    start(engine, "job", *HOST_PROGRAMS)
    results = engine.out("exec", "--privileged", "job", "/usr/bin/python3", "-c", program).split()
    assert dict(zip(expected, results, strict=True)) == expected


def test_a_sandbox_cannot_raise_its_limits_or_harm_other_containers(engine: Engine) -> None:
    """It lifts every limit that it finds, then fills its memory and its table of processes."""
    start(engine, "other", *LIMITS)
    start(engine, "job", *LIMITS)
    lift = """
        grep -v ':/$' /proc/self/cgroup && exit  # It must see no cgroups but its own.
        mkdir /again; mount -t cgroup2 none /again
        for file in $(find /sys/fs/cgroup /again -name '*.max' -o -name 'memory*limit_in_bytes' | sort -r); do
            echo max > $file || echo -1 > $file
        done
        echo -1000 > /proc/self/oom_score_adj && echo protected
        dd if=/dev/zero of=/dev/null bs=200M count=1; echo $?
    """
    assert engine.out("exec", "job", "sh", "-c", lift).split() == ["137"]
    # The number of processes is bounded even if the limit does not hold.
    bomb = "for i in $(seq 200); do sleep 1000 > /dev/null 2>&1 & done"
    assert "can't fork" in engine.cli("exec", "job", "sh", "-c", bomb, check=False).stderr
    stats = engine.json("/containers/job/stats?stream=0&one-shot=1")
    assert 40 < stats["pids_stats"]["current"] <= stats["pids_stats"]["limit"] == 50
    assert stats["memory_stats"]["limit"] == 64 << 20
    assert inside(engine, "other", "dd if=/dev/zero of=/dev/null bs=30M count=1; sleep 0 & wait; echo well") == ["well"]


def test_disk_limits_hold_because_a_sandbox_cannot_leave_its_cgroup(engine: Engine) -> None:
    """On v1, they do not apply to the cgroups below."""
    script = """
        mkdir /b; mount -t cgroup -o blkio none /b && mkdir /b/free && echo left
        [ -e /sys/fs/cgroup/cgroup.controllers ] || { mkdir /sys/fs/cgroup/blkio && echo systemd would mount it; }
    """
    assert shell(engine, script, *SANDBOX) == []


def test_a_sandbox_cannot_reach_the_files_of_another_sandbox(engine: Engine, tmp_path: Path) -> None:
    """Not even if a mistake has mounted the engine's data or the host's /proc. Read-only stays read-only."""
    pid = start(engine, "other", "-v", "theirs:/data")
    inside(engine, "other", "echo secret > /data/file")
    tmp_path.chmod(0o777)
    mounts = ("-v", f"{engine.data_root}:/engine", "-v", "/proc:/host", "-v", f"{tmp_path}:/shared:ro")
    script = f"""
        find /engine -name file; cat /host/{pid}/root/data/file; nsenter -m/host/{pid}/ns/mnt echo entered
        nsenter -n/host/1/ns/net echo entered; mount -o remount,bind,rw /shared; touch /shared/file && echo written
    """
    assert shell(engine, script, *SANDBOX, *mounts) == []


def test_docker_cp_does_not_give_a_sandbox_the_rights_of_the_host(engine: Engine) -> None:
    """It can mount the kernel's files, which only their owner protects, at the paths that are copied."""
    start(engine, "job")
    inside(
        engine, "job", "touch /result; mount --bind /proc/vmallocinfo /result; mkdir /in; mount --bind /sys/kernel /in"
    )
    status, body = engine.request("GET", "/containers/job/archive?path=/result")
    assert status != 200 or b"vmalloc" not in body
    before = os.stat("/sys/kernel")
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        folder = tarfile.TarInfo("in")
        folder.type, folder.mode = tarfile.DIRTYPE, stat.S_IMODE(before.st_mode)
        tar.addfile(folder)
    try:
        engine.request("PUT", "/containers/job/archive?path=/", archive.getvalue())
        assert os.stat("/sys/kernel").st_uid == before.st_uid
    finally:
        os.chown("/sys/kernel", before.st_uid, before.st_gid)


def test_docker_cp_hides_the_kernels_files_under_any_name(engine: Engine) -> None:
    start(engine, "job")
    for name in ("a\rb", "a\nb", "a - b", "a\fb", "a\\040b"):
        inside(engine, "job", f"mkdir -p '/out/{name}'; mount --bind /proc/sys/user '/out/{name}'")
    status, body = engine.request("GET", "/containers/job/archive?path=/out")
    assert status == 200
    assert b"max_user_namespaces" not in body


def test_forged_frames_and_macvlan_interfaces_do_not_bypass_the_egress_list(engine: Engine, internet: Internet) -> None:
    """Forged frames, a macvlan on its own interface, and one on the host's."""
    engine.cli("network", "create", "--ipv6", "dual")
    peer = Box(engine, "peer", "", "dual", "--sysctl", "net.ipv4.ip_forward=1")
    box = Box(engine, "box", LIST, "dual", *SANDBOX)
    assert box.reaches(peer.address6, 80)
    assert [name for name, leaks in attack(box, peer, internet).items() if leaks] == []
    as_its_root = f"nsenter --user=/proc/{box.pid}/ns/user"
    with internet.tap() as frames:
        box.run(f"{as_its_root} ip link add link eth0 name forged up type macvlan")
        box.run(f"{as_its_root} ip route add {EVIL} via {box.gateway} dev forged onlink")
        box.run(f"{as_its_root} ip neighbour add {box.gateway} dev forged lladdr {box.gateway_mac().hex(':')}")
        box.send(b"stolen", EVIL)
    assert b"stolen" not in frames
    uplink = engine.in_namespace("ip", "link", "show", "cable0").stdout.partition(":")[0]
    assert "link-netns" in box.run("ip link show eth0")
    escape = f"{as_its_root} ip link add link if{uplink} name escape link-netnsid 0 type macvlan"
    with pytest.raises(subprocess.CalledProcessError) as failure:
        box.run(escape)
    assert "not permitted" in failure.value.stderr or "Permission denied" in failure.value.stderr


def test_the_egress_list_applies_to_nested_networks_including_dns(engine: Engine) -> None:
    """An inner container gets the sandbox's name server, which therefore has no loopback address."""
    inner = add_inner_network(engine, Box(engine, "box", LIST, "bridge", *SANDBOX), "box")
    script = f"""
        nsenter -t {inner} -n sh -c '
            for host in example.com example.org {EVIL}; do wget -qO- http://$host/ 2>&1; done; true'
    """
    output = " ".join(inside(engine, "box", script))
    assert output.startswith("hello wget: bad address 'example.org' wget: can't connect"), output
    engine.cli("kill", "box")
    assert f"{EVIL}:80" in why(engine, "box")
    assert "example.org" in why(engine, "box")


def test_a_sandbox_is_managed_like_any_container_and_leaves_nothing(engine: Engine, tmp_path: Path) -> None:
    """Exec, top, cp, update, pause and stop, although it has frozen a cgroup of its own."""
    start(engine, "job", "--memory=64m")
    container_id = engine.json("/containers/job/json")["Id"]
    freeze = f"echo 1 > {FREEZER}/a/cgroup.freeze" if IS_V2 else f"echo FROZEN > {FREEZER}/a/freezer.state"
    script = f"""{AS_AN_ENGINE}
        mkdir -p {FREEZER}/a/b; sleep 2000 < /dev/null > /dev/null 2>&1 &
        until grep -qx sleep /proc/$!/comm; do :; done
        echo $! > {FREEZER}/a/b/cgroup.procs; {freeze}; echo result > /result
    """
    inside(engine, "job", script)
    assert "sleep 2000" in [row[-1] for row in engine.json("/containers/job/top")["Processes"]]
    engine.cli("cp", "job:/result", str(tmp_path))
    engine.cli("cp", str(tmp_path / "result"), "job:/copy")
    for command in (("update", "--memory=96m"), ("pause",), ("unpause",)):
        engine.cli(*command, "job")
    assert inside(engine, "job", "cat /copy") == ["result"]
    assert engine.json("/containers/job/stats?stream=0&one-shot=1")["memory_stats"]["limit"] == 96 << 20
    assert cgroups_of(container_id)
    engine.cli("restart", "-t", "0", "job")
    inside(engine, "job", script)
    engine.cli("rm", "-f", "job")
    engine.wait_for(lambda: not cgroups_of(container_id))


@pytest.mark.parametrize("command", [("kill",), ("restart", "-t", "0"), ("exec", "job", "touch")])
def test_nested_cgroups_of_a_sandbox_cause_no_work_for_the_supervisor(engine: Engine, command: tuple[str, ...]) -> None:
    """The supervisor has one thread for all containers. It would thaw each cgroup by a write, and then remove it."""
    count = 500
    engine.cli("run", "-d", "--name=job", *SANDBOX, "busybox", "sh", "-c", "until rm /job; do sleep 0.1; done")
    container_id = engine.json("/containers/job/json")["Id"]
    inside(engine, "job", f"cd {FREEZER}; seq {count} | xargs mkdir")
    supervisor, _ = engine.supervisor_and_copier()

    def writes() -> int:
        return int(Path(f"/proc/{supervisor}/task/{supervisor}/io").read_text().partition("syscw:")[2].split()[0])

    before = writes()
    engine.cli(*command, "job", check=command[0] != "exec")  # The exec may be killed by the exit that it causes.
    if command[0] == "exec":
        engine.cli("wait", "job")
    engine.cli("rm", "-f", "job")
    engine.wait_for(lambda: not cgroups_of(container_id))
    assert writes() - before < count


@pytest.mark.slow
def test_the_number_of_cgroups_in_a_sandbox_is_limited(engine: Engine) -> None:
    """They take memory of the kernel that no limit covers. v2 refuses more, and on v1 the engine counts them."""
    start(engine, "other")
    inside(engine, "other", f"cd {FREEZER}; seq 100 | xargs mkdir")
    start(engine, "job", "--restart=always")
    result = engine.cli("exec", "job", "sh", "-c", f"cd {FREEZER}; seq 2001 | xargs mkdir", check=False)
    if IS_V2:
        assert "can't create directory" in result.stderr
    else:
        engine.wait_for(lambda: engine.json("/containers/job/json")["State"]["Status"] == "exited")
        assert "because it had more than 2,000 cgroups" in " ".join(why(engine, "job").split())
    assert engine.json("/containers/other/json")["State"]["Running"]


def test_an_exec_that_has_frozen_itself_can_be_killed(engine: Engine) -> None:
    """On v1 a frozen process ignores SIGKILL. The cgroup stays frozen."""
    start(engine, "job")
    state, frozen = ("cgroup.freeze", "1") if IS_V2 else ("freezer.state", "FROZEN")
    script = f"cd {FREEZER}; mkdir a; echo $$ > a/cgroup.procs; sleep 2000 & echo {frozen} > a/{state}; wait"
    exec_id = engine.create_exec("job", "sh", "-c", script)
    engine.request("POST", f"/exec/{exec_id}/start", {"Detach": True})
    engine.wait_for(lambda: inside(engine, "job", f"cat {FREEZER}/a/{state} || true") == [frozen])
    assert engine.request("POST", f"/exec/{exec_id}/kill")[0] == 204
    engine.wait_for(lambda: len(engine.json("/containers/job/top")["Processes"]) == 1)
    assert inside(engine, "job", f"cat {FREEZER}/a/{state}") == [frozen]


def test_an_old_client_can_create_a_sandbox(engine: Engine) -> None:
    """Before API 1.41, the default on v1 was the host's cgroup namespace. Other containers keep it."""
    for name, options, mode in (("job", ["userns=auto"], "private"), ("plain", [], "private" if IS_V2 else "host")):
        body = {"Image": "busybox", "Cmd": ["true"], "HostConfig": {"Privileged": True, "SecurityOpt": options}}
        assert engine.request("POST", f"/v1.40/containers/create?name={name}", body)[0] == 201
        assert engine.json(f"/containers/{name}/json")["HostConfig"]["CgroupnsMode"] == mode


def test_options_that_would_give_a_sandbox_access_to_the_host_are_refused(engine: Engine) -> None:
    for option in ("--cgroupns=host", "--network=host", "--pid=host", "--userns=host"):
        assert "conflicting options: userns=auto and the host's" in refusal(
            engine, "create", *SANDBOX, option, "busybox"
        )


def test_an_export_does_not_read_file_systems_that_a_sandbox_mounted_on_its_root(engine: Engine) -> None:
    """An export reads as the host's root, so it must not see the kernel's files."""
    start(engine, "job")
    inside(engine, "job", "mkdir /t; mount -t proc proc /t; mount --bind /t/tty /")
    status, body = engine.request("GET", "/containers/job/export")
    assert status == 200
    with tarfile.open(fileobj=io.BytesIO(body)) as tar:
        assert "bin/sh" in tar.getnames()


def test_using_the_hosts_user_namespace_needs_a_separate_permission(tmp_path: Path) -> None:
    """If containers get a range by default, also in another spelling of the request."""
    rules = [
        {"containers": ["admin"], "allow": ["container.*"]},
        {"containers": ["*"], "allow": ["container.create"]},
    ]
    config = tmp_path / "daemon.json"
    config.write_text(json.dumps({"default-userns-mode": "auto", "authorization-rules": rules}))
    ids = f"ishmael:{BASE}:{1 << 20}\n"
    with running_engine(f"--config-file={config}", etc=copy_of_etc(tmp_path / "etc", subuid=ids, subgid=ids)) as engine:

        def create(client: str, host_config: str) -> str:
            body = f'{{"Image":"busybox","Cmd":["true"],"hostconfig":{{{host_config}}}}}'
            program = (
                "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect('/sock'); "
                "s.sendall(sys.argv[1].encode()); print(s.makefile().read())"
            )
            head = f"POST /containers/create HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
            options = ("--rm", "--name", client, "--userns=host", "-v", f"{engine.socket}:/sock", *HOST_PROGRAMS)
            return engine.out("run", *options, "busybox", "/usr/bin/python3", "-c", program, f"{head}\r\n\r\n{body}")

        assert '"Id"' in create("runner", '"Privileged":true')
        assert "no rule allows container.host-userns" in create("other", '"usernsMODE":"host"')
        assert '"Id"' in create("admin", '"UsernsMode":"host"')
        mount = '"Mounts":[{"Type":"bind","Source":"/etc","Target":"/h","ReadOnly":true}]'
        for bind in ('"Binds":["/etc:/h:ro,idmap"]', mount + ',"SecurityOpt":["idmap:/h"]'):  # They read as the owner.
            assert "no rule allows container.host-userns" in create("other", bind)
            assert '"Id"' in create("admin", bind)
        assert '"Id"' in create("runner", mount + ',"Binds":["/etc:/idmap:ro"]')
