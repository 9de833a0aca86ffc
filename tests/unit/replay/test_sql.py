"""`replay sql` and `replay export --sqlite`. tests/e2e/replay/test_auditing.py runs the queries of the
guide."""

import base64
import contextlib
import re
import sqlite3
import stat
from pathlib import Path

import pytest
import sqlite_utils

from engine.eventlog.codec import LogError
from replay.sql.rows import RowCollector
from replay.sql.schema import ROW_TYPES, SEARCHABLE_COLUMNS
from tests.support.models import story
from tests.unit.replay.conftest import Replay

REFERENCE = Path(__file__).parents[3] / "docs/guides/auditing.md"


def test_containers_have_their_latest_status_and_their_requests(replay: Replay) -> None:
    statement = """select name, command, status, r.action, removed_by is not null as was_removed
                   from containers join requests r on r.id = created_by order by created_at"""
    assert [tuple(row.values()) for row in replay.json("sql", statement)] == [
        ("web", "httpd -f", "removed", "container.created", 1),
        ("job", "eat memory", "exited", "container.created", 0),
        ("lone", "sleep inf", "running", "container.created", 0),
    ]


def test_runs_name_the_person_who_ended_them(replay: Replay) -> None:
    statement = (
        "select exit_code, oom_killed, person from runs left join requests r on r.id = ended_by order by runs.id"
    )
    assert [tuple(row.values()) for row in replay.json("sql", statement)] == [
        (143, 0, "user 1000"),
        (137, 1, None),
        (None, 0, None),
    ]


def test_a_query_is_printed_as_a_table(replay: Replay) -> None:
    lines = replay("sql", "select names, platform, removed_at, x'00ff' as bytes from images").splitlines()
    assert [line.split() for line in lines] == [
        ["names", "platform", "removed_at", "bytes"],
        ['["busybox:latest"]', "linux/amd64", "00ff"],
    ]
    assert replay.json("sql", "select * from builds") == []
    assert replay.code == 0


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("select * from missing", "no such table: missing (`replay sql --help` lists the tables"),
        ("selct 1", "syntax error"),
        ("select 1; select 2", "one statement at a time"),
        ("", "not a query"),
        ("delete from events", "can only be read"),
        ("attach 'other.db' as other", "too many attached databases"),
        ("vacuum into 'other.db'", "too many attached databases"),
        ("select load_extension('other')", "not authorized"),
        ("select fts3_tokenizer('simple', x'4141414141414141')", "not authorized"),
        ("pragma temp_store_directory", "not authorized"),
        ("pragma journal_mode = delete", "not authorized"),
        ("select 1 as id, 2 as id", "rename them with AS"),
    ],
)
def test_anything_but_a_valid_query_is_refused(
    replay: Replay, statement: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert replay("sql", statement, "--json") == ""
    assert replay.code == 2
    assert message in replay.complaint
    assert list(tmp_path.iterdir()) == []


def test_a_query_can_search_and_describe_the_tables(replay: Replay) -> None:
    assert replay.json("sql", "select name from containers_fts('httpd')") == [{"name": "web"}]
    assert replay.json("sql", "PRAGMA TABLE_INFO(runs)") == replay.json(
        "sql", "select * from pragma_table_info('runs')"
    )


def test_the_export_is_private_and_has_foreign_keys_and_search(replay: Replay, tmp_path: Path) -> None:
    path = tmp_path / "audit.db"
    replay("export", "--sqlite", str(path))
    assert list(tmp_path.iterdir()) == [path]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    with contextlib.closing(sqlite3.connect(path)) as connection:
        database = sqlite_utils.Database(connection)
        assert database["events"].count == replay.marks["end"]
        assert {key.other_table for key in database["runs"].foreign_keys} == {"containers", "requests"}
        assert database.execute("PRAGMA foreign_key_check").fetchall() == []
        assert all(database[name].detect_fts() for name in SEARCHABLE_COLUMNS)
        assert [row["name"] for row in database["containers"].search("httpd")] == ["web"]
    for ciphertext in (story.SECRET, base64.b64encode(story.SECRET)):
        assert ciphertext not in path.read_bytes()


def test_until_exports_an_earlier_state(replay: Replay, tmp_path: Path) -> None:
    path = tmp_path / "audit.db"
    replay("export", "--sqlite", str(path), "--since", "@3")
    assert replay.code == 2
    replay("export", "--sqlite", str(path), "--until", f"@{replay.marks['web runs']}")
    with contextlib.closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT name, status FROM containers").fetchall() == [("web", "running")]


def test_the_export_replaces_no_file_and_follows_no_link(replay: Replay, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("precious")
    (tmp_path / "link").symlink_to(tmp_path / "target")
    for name in ("file", "link"):
        replay("export", "--sqlite", str(tmp_path / name))
        assert replay.code == 2
        assert "exists: remove it" in replay.complaint
    assert (tmp_path / "file").read_text() == "precious"
    assert not (tmp_path / "target").exists()


def test_a_failed_export_leaves_no_file(replay: Replay, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_arguments: object) -> None:
        raise LogError("a damaged row")

    monkeypatch.setattr(RowCollector, "add", fail)
    replay("export", "--sqlite", str(tmp_path / "audit.db"))
    assert replay.code == 2
    assert list(tmp_path.iterdir()) == []


def test_the_file_stays_empty_until_all_tables_are_complete(
    replay: Replay, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A killed export once left a valid database with all events and no containers."""
    path = tmp_path / "audit.db"
    sizes = []
    tables = RowCollector.tables

    def measure(collector: RowCollector) -> object:
        sizes.append(path.stat().st_size)
        return tables(collector)

    monkeypatch.setattr(RowCollector, "tables", measure)
    replay("export", "--sqlite", str(path))
    assert (replay.code, sizes) == (0, [0])


def test_the_reference_lists_every_column() -> None:
    section = REFERENCE.read_text().partition("## Tables")[2]
    table_rows = [re.findall(r"`(\w+)`", line) for line in section.splitlines() if line.startswith("| `")]
    documented = {name: tuple(columns) for name, *columns in table_rows}
    assert documented == {name: row_type.__struct_fields__ for name, row_type in ROW_TYPES.items()}


@pytest.mark.parametrize(
    "statement",
    [
        'select count(*) from "Runs" join [REQUESTS] using (id)',
        "select count(*) from containers where id in (select container_id from events)",
        "select rowid from containers_fts where containers_fts match 'httpd'",
        "select count(*) from events_fts('sigterm OR started')",
        "select count(*) from pragma_foreign_key_check('runs')",
        "select name from sqlite_master order by name",
    ],
)
def test_a_query_has_the_same_result_as_on_all_tables(replay: Replay, tmp_path: Path, statement: str) -> None:
    replay("export", "--sqlite", str(tmp_path / "all.db"))
    with contextlib.closing(sqlite3.connect(tmp_path / "all.db")) as database:
        expected = database.execute(statement).fetchall()
    assert expected
    assert [tuple(row.values()) for row in replay.json("sql", statement)] == expected


def test_a_query_builds_no_rows_of_a_table_that_it_does_not_name(
    replay: Replay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(RowCollector, "add_with_row")
    assert replay.json("sql", "select count(*) as count from containers") == [{"count": 3}]
