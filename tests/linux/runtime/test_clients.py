"""Which container a process's cgroups belong to, on layouts that this machine may not have."""

from pathlib import Path

import pytest

from engine.drivers.linux.runtime.clients import UNIFIED, container_in
from engine.lib.errors import DriverError

WEB, DB, INNER, FOREIGN = (digit * 64 for digit in "abcd")
V1, V2 = {"pids": "", "memory": ""}, {UNIFIED: ""}
USER = "/user.slice/user-1000.slice/user@1000.service"


@pytest.fixture
def claims(tmp_path: Path) -> str:
    (tmp_path / WEB).write_text(f"/docker/{WEB}")
    (tmp_path / DB).write_text(f"/system.slice/docker-{DB}.scope")
    (tmp_path / INNER).write_text(f"/docker/{WEB}/{INNER}")
    return str(tmp_path)


@pytest.mark.parametrize(
    ("cgroups", "roots", "expected"),
    [
        (f"0::/docker/{WEB}", V2, WEB),
        (f"0::/system.slice/docker-{DB}.scope/init.scope", V2, DB),
        (f"0::/docker/{WEB}/system.slice/docker-{DB}.scope", V2, WEB),
        (f"0::/docker/{WEB}/a:b", V2, WEB),
        (f"0::{USER}/docker/{WEB}", V2, ""),
        (f"0::{USER}/docker/{WEB}", {UNIFIED: USER}, WEB),
        (f"0::/docker/{FOREIGN}", V2, ""),
        ("0::/", V2, ""),
        (f"3:name=systemd:/docker/{WEB}\n2:pids:/user.slice\n1:memory:/\n0::/", V1, ""),
        (f"2:pids:/docker/{WEB}\n1:cpu,memory:/\n0::/", V1, WEB),
    ],
)
def test_only_the_claimed_cgroup_path_identifies_a_container(
    claims: str, cgroups: str, roots: dict[str, str], expected: str
) -> None:
    assert container_in(cgroups + "\n", roots, claims) == expected


@pytest.mark.parametrize(
    ("cgroups", "roots"), [("2:pids:/\n1:memory:/\n0::/user.slice\n", V1), (f"0::/docker/{WEB}/{INNER}\n", V2)]
)
def test_an_ambiguous_cgroup_path_is_an_error(claims: str, cgroups: str, roots: dict[str, str]) -> None:
    with pytest.raises(DriverError):
        container_in(cgroups, roots, claims)
