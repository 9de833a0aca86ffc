"""Hosts with several disks, a volume plugin and flags in a unit's environment. twin/migration.py judges the result."""

import json
import re
from pathlib import Path

import pytest

from tests.host.steps import ENGINE, MARKS, follow, package
from tests.support.plugins import storage_array
from tests.support.servers.systemd_host import HostDaemon, SystemdHost, running_host
from tests.twin.migration import advised_commands, observe, unnamed_differences
from tests.twin.past import add_data_elsewhere

pytestmark = MARKS
GUIDE = "getting-started/move-from-docker.md"
PLACED = "/var/lib/docker/volumes/placed"
# The links are relative, so that the judge can follow them from outside.
LAYOUTS = {
    "root is a link": "mv /var/lib/docker /srv/disk; ln -sr /srv/disk/docker /var/lib",
    "volumes is a link": "mv /var/lib/docker/volumes /srv/disk; ln -sr /srv/disk/volumes /var/lib/docker",
    "data is a link": f"mkdir {PLACED} /srv/disk/db; ln -sr /srv/disk/db {PLACED}/_data",
    "data is a mount": f"mkdir -p {PLACED}/_data; mount -t tmpfs db {PLACED}/_data",
}
FLAGS = {"no-new-privileges": True, "dns": ["192.0.2.53"], "dns-search": ["corp.example"]}
REQUIRES_DOCKER = "[Unit]\nRequires=docker.service docker.socket\n[Service]\nExecStart=sleep 9999\n"


def configure(host: SystemdHost, key: str, value: object) -> None:
    settings = json.loads(host.out("cat /etc/ishmael/daemon.json"))
    host.write("/etc/ishmael/daemon.json", json.dumps(settings | {key: value}))


def follow_refusal(host: SystemdHost, output: str) -> str:
    """Do what a refusal says, and return the flag that it asks for, if any."""
    if commands := advised_commands(output):
        host.out("\n".join(commands))
    elif found := re.search(r'run `(.*)`, set "data-root": "(\S+)" .* run `(.*)`', output):
        host.out(found[1])
        configure(host, "data-root", found[2])
        host.out(found[3])
    elif found := re.search(r"`(mkdir .*)`. Then run `(.*)`, and make (\S+) a link .* as (\S+)\. .*`(.*)`", output):
        mkdir, stop, link, folder, start = found.groups()
        host.out(f"{mkdir}; {stop}; mkdir -p {link}; mv {link} {folder}; ln -sr {folder} {link}; {start}")
        host.out(f"runuser -u nobody -- test ! -e {folder}")
    elif "has no place outside Docker's data" in output:
        return " --allow-other-disk"
    elif found := re.search(r"the disk at (\S+) has .* Enlarge that disk", output):
        host.out(f"mount -o remount,size=1g {found[1]}")
    elif keys := re.findall(r"Warning: (\S+) of .* is missing in Ishmael's daemon.json", output):
        for key in keys:
            configure(host, key, FLAGS[key])
    else:
        assert "accept them with --force" in output, output
        return " --force"
    return ""


def migrate_as_advised(host: SystemdHost) -> str:
    """Return the output of the first attempt that is not refused."""
    command = "ishmaeld migrate"
    for _ in range(8):
        done = host.run(command)
        print(done.stdout)
        if done.returncode == 0:
            return done.stdout
        assert done.stdout.endswith("Nothing was changed\n")
        command += follow_refusal(host, done.stdout)
    pytest.fail("the advice does not help")


@pytest.mark.parametrize("layout", LAYOUTS)
def test_following_each_refusal_loses_nothing_in_either_direction(layout: str) -> None:
    with running_host() as host:
        daemon = HostDaemon(host)
        host.write("/srv/san.py", Path(storage_array.__file__).read_text())
        host.write("/srv/docker.json", '{"dns-search": ["corp.example"]}')
        host.write(
            "/etc/default/docker", 'DOCKER_OPTS="--no-new-privileges --dns 192.0.2.53 --config-file /srv/docker.json"'
        )
        host.out(f"""
            mkdir /srv/disk /srv/luns; mount -t tmpfs -o size=60m disk /srv/disk
            systemd-run python3.13 /srv/san.py /run/docker/plugins/san.sock /srv/luns
            systemctl stop docker; {LAYOUTS[layout]}; systemctl start docker""")
        add_data_elsewhere(daemon)
        host.out("docker create --name backup -v /var/lib/docker/volumes:/volumes:ro busybox")
        host.install(package(1))
        version, peer_version = host.out("docker version -f '{{.Server.APIVersion}} {{.Server.Version}}'").split()
        before = observe(daemon, version, host.mounted_root)

        named = migrate_as_advised(host)
        found = unnamed_differences(before, observe(daemon, version, host.mounted_root), named, int(peer_version[:2]))
        assert not found, "\n".join(map(str, found))
        assert "ip6tables has another default than in Docker 26" in named
        inside = host.out("docker run --rm busybox cat /proc/self/status /etc/resolv.conf")
        assert all(text in inside for text in ("NoNewPrivs:\t1", "192.0.2.53", "corp.example"))
        disk = host.out("findmnt -no TARGET -T $(docker volume inspect -f {{.Mountpoint}} placed)")
        assert disk == ("/" if layout == "data is a mount" else "/srv/disk")
        checked = host.run("ishmaeld check-import")
        assert (checked.returncode, "container backup binds" in checked.stdout) == (1, True), checked.stdout
        host.out("docker rm backup; ishmaeld check-import")

        host.out("docker exec store sh -c 'echo newer | tee -a /lun/table /placed/table'")
        host.out(f"mkdir {PLACED}/_data/inner; mount -t tmpfs inner {PLACED}/_data/inner")
        assert re.search("unmount it.*Nothing was changed", host.run("ishmaeld migrate-back --force").stdout)
        host.out(f"umount {PLACED}/_data/inner")
        placement = f"stat -Lc %d {PLACED}/_data; realpath {PLACED}/_data"
        placed_before = host.out(placement)
        former = re.findall(r"its former files are in (\S+)", host.out("ishmaeld migrate-back --force"))
        assert (host.out(placement), [host.out(f"cat {folder}/table") for folder in former]) == (
            placed_before,
            ["rows"],
        )
        tables = "docker exec store cat /lun/table /placed/table"
        assert host.out(tables).split() == 2 * ["rows", "newer"]

        host.out("systemctl start ishmael")
        migrate_as_advised(host)
        assert (host.out(ENGINE), host.out(tables).split()) == ("Ishmael", 2 * ["rows", "newer"])


def test_the_bridges_of_the_host_stay_and_those_of_docker_are_taken_over() -> None:
    with running_host() as host:
        host.out("""
            for name in br-lan br-vms; do ip link add $name up type bridge; done
            docker network create -d macvlan -o parent=br-lan lan
            for name in vms mail; do docker network create -o com.docker.network.bridge.name=br-$name $name; done
            docker run -d --init --network lan busybox sleep 9999; docker run -d --init busybox sleep 9999
            ip tuntap add tap0 mode tap; ip link set tap0 master br-mail; ip route add 10.44.0.0/24 via 172.17.0.2""")
        host.install(package(1))
        lost = re.findall(r"bridge (\S+) is created again, without its (.*):", host.out("ishmaeld migrate --force"))
        assert lost == [("br-mail", "interface tap0"), ("docker0", "route to 10.44.0.0/24")]
        links = host.out("docker network rm vms mail >/dev/null; ip -brief link")
        assert re.findall(r"^br-\w+", links, re.MULTILINE) == ["br-lan", "br-vms"]


def test_a_running_job_is_named_and_a_container_that_is_removed_after_its_stop_is_not_awaited() -> None:
    with running_host() as host:
        job = "[Service]\nType=oneshot\nExecStart=docker run --init --name job busybox sleep 9999\n"
        host.write("/etc/systemd/system/job.service", job)
        # This is the last moment at which a script can remove it.
        host.write("/etc/systemd/system/docker.service.d/late.conf", "[Service]\nExecStop=docker rm job\n")
        host.out("systemctl daemon-reload; systemctl start --no-block job")
        host.install(package(1))
        host.wait_until("docker exec job true")
        output = host.out("ishmaeld migrate --force")
        assert "job.service is starting or runs a job" in output
        assert "container job ran before, and does not exist here" in output


def test_a_refusal_names_the_missing_runtime_and_the_same_settings_need_no_force() -> None:
    with running_host() as host:
        settings = {"bridge": "lan", "runtimes": {"gpu": {"path": host.out("command -v runc")}}}
        host.write("/etc/docker/daemon.json", json.dumps(settings))
        host.out("""
            ip link add lan up type bridge; ip address add 10.55.0.1/24 dev lan; systemctl restart docker
            docker run -d --init --runtime gpu busybox sleep 9999""")
        host.install(package(1))
        refusal = host.run("ishmaeld migrate --dry-run").stdout
        assert re.search(r"runtimes of /etc/docker/daemon.json is .*gpu.*, and is missing", refusal)
        for key, value in settings.items():
            configure(host, key, value)
        host.out("ishmaeld migrate --dry-run")


def test_a_reader_that_drops_a_container_stops_nothing() -> None:
    with running_host() as host:
        host.out("docker run -d --init --name db busybox sleep 9999")
        host.install(package(1))
        (reader,) = host.root.glob("usr/lib/ishmael/versions/*/lib/*/site-packages/engine/cli/migration/reading.py")
        reader.write_text(reader.read_text().replace("root.containers()", "root.containers()[1:]"))
        for compiled in reader.parent.glob("__pycache__/reading.*"):
            compiled.unlink()
        refused = host.run("ishmaeld migrate --force")
        assert (refused.returncode, "Docker has container db" in refused.stdout) == (1, True), refused.stdout
        host.out("docker exec db true; pgrep dockerd; ishmaeld doctor")


def test_the_guide_removes_a_package_whose_script_must_stop_docker() -> None:
    """Ubuntu's `docker.io` has such a script."""
    with running_host() as host:
        control = "Package: docker.io\nVersion: 99\nArchitecture: all\nMaintainer: none\nDescription: Docker\n"
        host.write("/srv/deb/DEBIAN/control", control)
        host.write(
            "/srv/deb/DEBIAN/prerm", "#!/bin/sh\nset -e\ninvoke-rc.d docker stop\nsystemctl stop docker.service\n"
        )
        host.write("/etc/systemd/system/app.service", REQUIRES_DOCKER)
        host.out("docker run -d --init --name db -v data:/data busybox sleep 9999")
        host.install(package(1))
        host.out("ishmaeld migrate; chmod +x /srv/deb/DEBIAN/prerm; dpkg-deb -b /srv/deb own.deb; dpkg -i own.deb")
        processes = "systemctl show -P MainPID app ishmael; docker inspect -f {{.State.Pid}} db"
        before = host.out(f"systemctl start app; {processes}")
        assert "pre-removal script" in host.run("apt-get remove -y docker.io").stdout
        follow(host, GUIDE, "Remove Docker")
        assert host.out(processes) == before
        assert host.out("dpkg-query -Wf '${db:Status-Status}' docker.io; test ! -e /var/lib/docker") != "installed"
