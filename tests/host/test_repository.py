"""The engine is installed from the apt repository by the guide's lines, and `apt upgrade` brings the next version."""

import os
import shutil
import subprocess
from pathlib import Path

from scripts.reference.address import install_guide
from tests.host.steps import MARKS, package
from tests.support.engine import ROOT
from tests.support.guides import read_steps
from tests.support.servers.systemd_host import SystemdHost, running_host

pytestmark = MARKS
ADDRESS = "http://127.0.0.1:8000"


def signing_key(folder: Path) -> str:
    """Make a key with the lines that the project's owner is given."""
    folder.mkdir(0o700)
    script = next(read_steps(ROOT / "docs/internals/publishing.md")).text.replace(
        "gh secret set APT_SIGNING_KEY", "cat"
    )
    environment = os.environ | {"GNUPGHOME": str(folder)}
    return subprocess.check_output(["sh", "-ec", f"{script}gpgconf --kill gpg-agent"], env=environment, text=True)


def deploy_site(host: SystemdHost, key: str, packages: Path, version: int) -> None:
    shutil.copy(package(version), packages)
    output = host.root / "srv/site/apt"
    shutil.rmtree(output, ignore_errors=True)
    command = [ROOT / "scripts/apt-repository.sh", packages, output]
    subprocess.run(command, env=os.environ | {"APT_SIGNING_KEY": key}, check=True)


def test_apt_installs_the_engine_and_upgrades_it_while_containers_run(tmp_path: Path) -> None:
    key = signing_key(tmp_path / "gnupg")
    (guide := tmp_path / "install.md").write_text(install_guide(ADDRESS))
    with running_host() as host:
        host.write("/etc/apt/apt.conf.d/yes", 'APT::Get::Assume-Yes "true";')
        host.out("apt-get remove docker.io; : >/etc/apt/sources.list; mkdir /srv/site")  # Debian's mirror is far away.
        host.out("systemd-run python3.13 -m http.server --bind 127.0.0.1 --directory /srv/site")
        deploy_site(host, key, tmp_path, 1)
        host.wait_until(f"curl -fsS {ADDRESS}")
        host.out(next(read_steps(guide)).text)
        host.out("docker load -i /srv/busybox.tar; docker run -d --init --name web busybox sleep 9999")
        state = "docker inspect -f '{{.State.Pid}} {{.State.Running}}' web; systemctl show -P MainPID ishmael"
        container, engine = host.out(state).splitlines()

        deploy_site(host, key, tmp_path, 2)
        host.out("apt update; apt upgrade")
        assert host.out("dpkg-query -Wf '${Version}' ishmael") == "2"
        assert host.out(state).splitlines()[0] == container and engine not in host.out(state).splitlines()
        assert host.out("apt-cache madison ishmael | cut -d '|' -f 2").split() == ["2", "1"]

        deploy_site(host, signing_key(tmp_path / "stranger"), tmp_path, 2)
        assert host.run("rm /var/lib/apt/lists/*InRelease; apt update").returncode != 0
