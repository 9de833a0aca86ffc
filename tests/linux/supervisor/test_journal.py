"""The supervisor's journal of exits: damaged entries are ignored."""

from pathlib import Path

from engine.drivers.linux.supervisor.server.journal import Journal

EXIT = {
    "container_id": "c" * 64, "run": 2, "exec_id": "", "exit_code": 7, "oom_killed": False, "finished_at_ns": 12_345
}  # fmt: skip


def journal(tmp_path: Path) -> tuple[Journal, Path]:
    opened = Journal(str(tmp_path))
    opened.record(dict(EXIT), durable=True)
    (path,) = tmp_path.iterdir()
    return opened, path


def test_an_exit_is_read_as_it_was_recorded(tmp_path: Path) -> None:
    opened, path = journal(tmp_path)
    assert opened.read() == [EXIT]
    opened.forget("c" * 64, 2, "")
    assert not path.exists()


def test_a_damaged_file_is_never_read_as_a_different_exit(tmp_path: Path) -> None:
    opened, path = journal(tmp_path)
    intact = path.read_bytes()
    damaged = [intact[:length] for length in range(len(intact))]
    damaged += [
        intact[:at] + bytes([intact[at] ^ bit]) + intact[at + 1 :] for at in range(len(intact)) for bit in (1, 16)
    ]
    for data in damaged:
        path.write_bytes(data)
        assert opened.read() == [], data
        assert not path.exists(), data
