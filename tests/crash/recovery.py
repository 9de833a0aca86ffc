"""Takes mistakes back on a PostgreSQL under load, with the real CLI and Compose.

`make trial NAME=applications PART=recovery` runs it.

`python -m tests.crash.recovery [ext4] [xfs] [btrfs] [rootless]` runs on some of the hosts only.
"""

import sys
import time

from tests.crash.bank import DB, WAIT_S, Bank, engine_on
from tests.support.trees import describe_tree

HOSTS = ("ext4", "xfs", "btrfs", "rootless")
DISK_GB = 4


def undo_down_under_load(bank: Bank) -> None:
    containers, committed = bank.compose.ids(), bank.wait_for_transfers()
    bank.compose("down", "-v")
    assert bank.compose.leftovers() == []
    bank.engine.cli("undo")
    assert bank.transfers() >= committed
    bank.wait_for_transfers()
    bank.compose("up", "-d", "--wait")
    assert bank.compose.ids() == containers, "Compose has recreated a container"


def undo_byte_for_byte(bank: Bank) -> None:
    """The containers are stopped first, so that undo does not start them and the files stay as they are."""
    engine, volumes = bank.engine, bank.engine.data_root / "volumes"
    containers = bank.compose.ids()
    engine.cli("exec", "-u", "0", DB, "sh", "-c", "echo anonymous > /spool/file; echo own > /file")
    bank.compose("stop")
    files, images = describe_tree(volumes), engine.out("images", "-q")
    del files["."]
    for mistake in (lambda: bank.compose("down", "-v"), lambda: engine.cli("system", "prune", "-af", "--volumes")):
        mistake()
        assert bank.compose.ids() == [] and len(list(volumes.iterdir())) < 2
        engine.cli("undo")
        assert describe_tree(volumes).items() >= files.items()
    assert engine.out("images", "-q") == images
    bank.compose("up", "-d", "--wait")
    assert bank.compose.ids() == containers, "Compose has recreated a container"
    assert engine.out("exec", DB, "cat", "/file") == "own"


def clone(bank: Bank) -> None:
    committed = bank.wait_for_transfers()
    bank.engine.cli("volume", "create", "-o", "from=bank_data", "clone")
    container = bank.start_clone("clone")
    assert committed <= bank.transfers(container) <= bank.wait_for_transfers()
    bank.engine.cli("rm", "-f", container)


def clone_without_pausing(bank: Bank) -> None:
    """This rootless engine has no cgroups, so it says that the database must be stopped."""
    assert f"stop {DB} first" in bank.engine.cli("snapshot", "create", DB, check=False).stderr
    bank.compose("stop")
    bank.engine.cli("volume", "create", "-o", "from=bank_data", "clone")
    assert describe_tree(bank.data.parents[1] / "clone/_data") == describe_tree(bank.data)
    container = bank.start_clone("clone")
    assert bank.transfers(container) > 0
    bank.engine.cli("rm", "-f", container)


def roll_a_migration_back(bank: Bank) -> None:
    bank.compose("start")  # Rootless, the project is stopped at this point.
    bank.write("psql -c 'drop table pgbench_accounts'").upgrade()
    bank.engine.wait_for(lambda: bank.query("select to_regclass('pgbench_accounts')") == "", WAIT_S)
    committed = int(bank.query("select count(*) from pgbench_history"))
    bank.engine.cli("rollback", "--with-data", "bank", timeout_s=WAIT_S)
    assert bank.transfers() >= committed
    bank.wait_for_transfers()


def main(hosts: list[str]) -> None:
    for host in hosts or HOSTS:
        rootless = host == "rootless"
        with engine_on("ext4" if rootless else host, DISK_GB, rootless=rootless) as engine:
            bank = Bank(engine)
            cloning = clone_without_pausing if rootless else clone
            for trial in (undo_down_under_load, undo_byte_for_byte, cloning, roll_a_migration_back):
                trial(bank)
                print(time.strftime("%X"), host, trial.__name__.replace("_", " "), flush=True)
            assert engine.replay("verify").returncode == 0
            assert "Traceback" not in engine.log.read_text()


if __name__ == "__main__":
    main(sys.argv[1:])
