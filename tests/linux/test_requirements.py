"""A missing requirement of the host is reported in one line, with a solution."""

import contextlib
import os
import subprocess
import sys
import time
import timeit
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from engine.drivers.linux import libc
from engine.drivers.linux.diagnostics.requirements import advice, missing_kernel, missing_right
from engine.drivers.linux.network.firewall import kernel_features, ruleset
from engine.drivers.linux.network.firewall.libnftables import Nftables
from engine.lib.errors import DriverError
from tests.support.checkout import python_as_nobody

EVERYTHING = (1 << 41) - 1


def test_rights_and_kernels_that_are_missing_are_named() -> None:
    assert missing_right(0, EVERYTHING) == missing_kernel("6.1.0-13-amd64") == missing_kernel("odd") == ""
    assert "root privileges" in missing_right(1000, 0)
    assert "CAP_SYS_ADMIN: in a container, run it with --privileged" in missing_right(0, EVERYTHING & ~(1 << 21))
    assert "needs Linux 5.15 or later, and this is 4.19.0-25" in missing_kernel("4.19.0-25")


def test_apparmor_without_its_parser_gives_a_warning(tmp_path: Path) -> None:
    """Containers would run unconfined without any notice."""
    (tmp_path / "sys/module/apparmor/parameters").mkdir(parents=True)
    (tmp_path / "sys/kernel/security/apparmor").mkdir(parents=True)
    enabled = tmp_path / "sys/module/apparmor/parameters/enabled"
    enabled.write_text("Y\n")
    assert [line.partition(": ")[2] for line in advice(tmp_path)] == ["install the package apparmor"]
    enabled.write_text("N\n")
    assert advice(tmp_path) == []


def start(
    tmp_path: Path, prefix: tuple[str, ...], python: Sequence[str] = (sys.executable,), verb: Sequence[str] = ()
) -> tuple[int, list[str]]:
    """Return exit status and output lines of an engine that cannot start, or of its subcommand `verb`."""
    flags = [*verb, "-H", f"unix://{tmp_path}/sock", "--pidfile", f"{tmp_path}/pid"]
    roots = ["--data-root", f"{tmp_path}/data", "--exec-root", f"{tmp_path}/exec"]
    command = [*prefix, *python, "-m", "engine", *flags, *roots]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return done.returncode, done.stderr.splitlines()


@pytest.mark.root
def test_missing_libnftables_is_reported_with_its_package(tmp_path: Path) -> None:
    """Earlier versions printed a long traceback."""
    library = next(Path("/usr/lib").glob("*/libnftables.so.1"), None)
    if library is None:
        pytest.skip("libnftables is somewhere else")
    hidden = f'mount --bind /dev/null {os.path.realpath(library)} && exec "$@"'
    status, lines = start(tmp_path, ("unshare", "-m", "-n", "sh", "-c", hidden, "sh"))
    assert (status, len(lines)) == (1, 1), lines
    assert "libnftables is not installed: install the package libnftables1" in lines[0]
    assert not (tmp_path / "data").exists()
    status, lines = start(tmp_path, ("unshare", "-m", "-n", "sh", "-c", hidden, "sh"), verb=["doctor"])
    assert (status, len(lines)) == (2, 1), lines
    assert "libnftables is not installed" in lines[0]


@pytest.mark.root
def test_an_engine_names_the_rights_that_it_lacks(tmp_path: Path) -> None:
    status, lines = start(tmp_path, ("setpriv", "--bounding-set=-sys_admin", "--inh-caps=-all"))
    assert (status, len(lines)) == (1, 1), lines
    assert "CAP_SYS_ADMIN" in lines[0]
    status, lines = start(tmp_path, (), python_as_nobody())
    assert (status, len(lines)) == (1, 1), lines
    assert "root privileges" in lines[0]


@pytest.fixture
def nft() -> Iterator[Nftables]:
    """Return a connection to the nftables of a new network namespace."""

    def connect() -> Nftables:
        libc.unshare_network_namespace()
        return Nftables()

    with ThreadPoolExecutor(1) as thread, contextlib.closing(thread.submit(connect).result()) as connection:
        yield connection


@pytest.mark.root
@pytest.mark.parametrize("feature", kernel_features.FEATURES, ids=lambda feature: feature.name)
def test_a_complete_kernel_accepts_the_probe_of_each_feature(nft: Nftables, feature: kernel_features.Feature) -> None:
    nft.apply(feature.probe)


@pytest.mark.root
def test_a_missing_part_of_nftables_is_named_in_one_sentence(nft: Nftables, monkeypatch: pytest.MonkeyPatch) -> None:
    """No kernel has masquerading in the family `arp`, so it stands for a part that was left out of the build."""
    missing = kernel_features.Feature("masks", "CONFIG_MASKS", "nft_masks", "masquerade", "arp", "masquerade")
    monkeypatch.setattr(kernel_features, "FEATURES", (*kernel_features.FEATURES, missing))
    with pytest.raises(DriverError) as raised:
        nft.apply(ruleset.base(ruleset.Policy()) + missing.probe)
    assert raised.value.message == (
        "this kernel has no masks in nftables: load the module nft_masks, or use a kernel with CONFIG_MASKS"
    )
    assert nft.tables() == []


@pytest.mark.root
def test_tables_are_listed_without_reading_the_ban_lists_in_them(nft: Nftables) -> None:
    addresses = ", ".join(f"10.0.{index // 256}.{index % 256}" for index in range(10_000))
    nft.apply(f"table inet bans {{ set banned {{ type ipv4_addr; elements = {{ {addresses} }}; }}; }}")
    nft.apply("add table arp other")
    assert nft.tables() == [("inet", "bans"), ("arp", "other")]
    tables_s = min(timeit.repeat(nft.tables, timer=time.thread_time, number=1))
    set_s = timeit.timeit(lambda: nft.listing("list set inet bans banned"), timer=time.thread_time, number=1)
    assert tables_s < set_s / 10


@pytest.mark.root
def test_other_refusals_have_only_the_first_error_of_nftables(nft: Nftables) -> None:
    with pytest.raises(DriverError, match=r"nftables refused the rules: .* add rule ip ishmael first ct") as raised:
        nft.apply("".join(f"add rule ip ishmael {chain} ct state new\n" for chain in ("first", "second")))
    assert len(raised.value.message.splitlines()) == 1
    assert nft.tables() == []
