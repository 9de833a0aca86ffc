"""A signed head that is stored elsewhere detects a log that was rewritten or shortened."""

import fcntl
import json
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from engine.aggregates.values.encrypted import EncryptedValue
from engine.cli.main import main as ishmaeld
from engine.eventlog import chain
from engine.eventlog.vault import Vault
from engine.lib.entropy import SystemEntropy
from engine.lib.errors import DriverError
from replay.cli.main import main
from replay.verify.hash_chain import verify


@pytest.fixture
def log(story: tuple[Path, dict[str, int]], tmp_path: Path) -> Path:
    return Path(shutil.copy(story[0], tmp_path / "events.db"))


class Asked:
    def __init__(self, log: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self._log, self._capsys = log, capsys
        self.complaint = ""

    def __call__(self, *arguments: str) -> tuple[int, str]:
        code = main(["--log", str(self._log), *arguments])
        out, self.complaint = self._capsys.readouterr()
        return code, out


@pytest.fixture
def ask(log: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[Asked]:
    """Ask about the log of a running engine, which holds this lock."""
    with log.with_name("lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield Asked(log, capsys)


def rewrite(log: Path) -> None:
    """Change one event and compute the whole chain again, like an attacker who knows the format."""
    with sqlite3.connect(log) as database:
        database.execute("UPDATE stored_events SET state=replace(state, 'uid=1000', 'uid=1001') WHERE rowid=10")
        state = bytes(database.execute("SELECT CAST(state AS BLOB) FROM stored_events WHERE rowid=10").fetchone()[0])
        database.execute("UPDATE stored_events SET state=? WHERE rowid=10", (state,))
        rows = database.execute(
            "SELECT originator_id, originator_version, topic, state FROM stored_events ORDER BY rowid"
        ).fetchall()
        seal = chain.GENESIS
        for first, last in database.execute("SELECT first, last FROM chain ORDER BY first").fetchall():
            leaves = b"".join(
                chain.leaf(stream.encode(), version, topic.encode(), bytes(state))
                for stream, version, topic, state in rows[first - 1 : last]
            )
            seal = chain.next_hash(seal, first, last, leaves)
            database.execute("UPDATE chain SET leaves=?, seal=? WHERE first=?", (leaves, seal, first))
    database.close()


def test_an_externally_stored_head_proves_a_rewrite(log: Path, ask: Asked, tmp_path: Path) -> None:
    heads_file = tmp_path / "heads"
    heads_file.write_text("# one a day\n" + ask("head")[1])
    assert ask("verify", "--head", str(heads_file))[0] == 0
    rewrite(log)
    assert verify(log).whole, "without a witness it is another log, and a whole one"
    code, out = ask("verify", "--head", str(heads_file))
    assert code == 1
    assert "rewritten" in out


def test_an_externally_stored_head_proves_a_lost_tail(log: Path, ask: Asked) -> None:
    head = ask("head")[1].strip()
    with sqlite3.connect(log) as database:
        first = database.execute("SELECT MAX(first) FROM chain").fetchone()[0]
        database.execute("DELETE FROM stored_events WHERE rowid>=?", (first,))
        database.execute("DELETE FROM chain WHERE first=?", (first,))
    database.close()
    code, out = ask("verify", "--head", head)
    assert code == 1
    assert "tail" in out


def test_a_head_says_who_signed_it_and_a_changed_one_is_refused(ask: Asked, tmp_path: Path) -> None:
    told = json.loads(ask("head", "--json")[1])
    head, signer = told["head"], told["signer"]
    assert ask("verify", "--head", head, "--signer", signer)[0] == 0
    assert f"signed by {signer}" in " ".join(ask("verify", "--head", head)[1].split())
    position = head.split(":")[2]
    assert ask("verify", "--head", head.replace(f":{position}:", f":{int(position) - 1}:", 1))[0] == 2
    assert "signature" in ask.complaint
    other = ask("head", "--key", str(tmp_path / "another.pem"))[1].strip()
    assert ask("verify", "--head", other, "--signer", signer)[0] == 2
    assert ask("verify", "--head", f"{position}:{head.split(':')[3]}", "--signer", signer)[0] == 2
    assert "not a signed head" in ask.complaint


def test_the_key_is_private_made_once_and_never_replaced(log: Path, ask: Asked) -> None:
    assert ask("head")[1].split(":")[5] == ask("head")[1].split(":")[5]
    key = log.with_name("head-key.pem")
    assert key.stat().st_mode & 0o777 == 0o600
    key.write_text("no key")
    assert ask("head")[0] == 2
    assert key.read_text() == "no key"


def test_verify_says_that_only_a_head_can_reveal_a_lost_tail(ask: Asked) -> None:
    assert "from the end of the log can be detected only with a head" in ask("verify")[1]
    assert "from the end of the log" not in ask("verify", "--head", ask("head")[1].strip())[1]


def test_no_key_is_created_beside_a_copy(log: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    copy = Asked(log, capsys)
    assert copy("head") == (2, "")
    assert "--key FILE" in copy.complaint
    assert [path.name for path in log.parent.iterdir()] == ["events.db"]
    assert copy("head", "--key", str(tmp_path / "own.pem"))[0] == 0


def test_the_head_of_a_damaged_log_is_not_signed(log: Path, ask: Asked) -> None:
    with sqlite3.connect(log) as database:
        database.execute("UPDATE stored_events SET originator_version=77 WHERE rowid=10")
    database.close()
    assert ask("head") == (1, "")


def test_erasing_a_key_makes_values_unreadable_and_the_log_still_verifies(
    log: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    root, owner, other = log.parent, "container:" + "ab" * 32, "container:" + "cd" * 32

    async def within(work):
        async with Vault(root / "keys.db", SystemEntropy()).running() as vault:
            return await work(vault)

    async def seal(vault: Vault) -> tuple[EncryptedValue, EncryptedValue]:
        return await vault.encrypt(owner, b"PASSWORD=x"), await vault.encrypt(other, b"PASSWORD=y")

    async def read(vault: Vault) -> bytes:
        with pytest.raises(DriverError, match="erased"):
            vault.decrypt(removed)
        return vault.decrypt(remaining)

    removed, remaining = trio.run(within, seal)
    assert ishmaeld(["erase", owner.removeprefix("container:"), "--data-root", str(root)]) == 0
    assert trio.run(within, read) == b"PASSWORD=y"
    assert verify(log).whole
    assert ishmaeld(["erase", owner, "--data-root", str(root)]) == 1
    assert "has no key" in capsys.readouterr().err
