"""The judge of rollbacks and restores accepts a loss only if it is allowed and was reported."""

from pathlib import Path

import pytest

from tests.corpus.sources import Source, contents_by_use, is_data, losses


def verdict(folder: Path, damaged: str, output: str, *may_be_lost: str) -> str:
    """Damage one of the sources `data`, `data/media` and `app.db`. In `output`, `@` stands for their folder."""
    (folder / "data/media").mkdir(parents=True)
    (folder / "app.db").touch()
    sources = {
        name: Source(folder / name, {f"{folder}/{name}"}, {("web", name)}) for name in ("data", "data/media", "app.db")
    }
    for source in sources.values():
        source.fill()
    before = contents_by_use(sources.values(), times=False)
    sources[damaged].rows.write_text("damaged")
    after = contents_by_use(sources.values(), times=False)
    allowed = [folder / name for name in may_be_lost]
    return "\n".join(losses(sources.values(), before, after, output.replace("@", str(folder)), allowed))


@pytest.mark.parametrize(
    "output", ["Not restored: @/data/media.", "Left out:\n  @/data/media (left out by the label ishmael.snapshot)"]
)
def test_what_is_left_out_and_named_may_be_lost(tmp_path: Path, output: str) -> None:
    assert not verdict(tmp_path, "data/media", output, "data/media")


@pytest.mark.parametrize(
    "output", ["", "The snapshot covers: @/data.", "Not restored: @/data/media.", "Not restored: @/data.old."]
)
def test_a_loss_must_be_named_as_one(tmp_path: Path, output: str) -> None:
    assert "does not say so" in verdict(tmp_path, "data", output, "data")


@pytest.mark.parametrize("damaged", ["data/media", "app.db"])
def test_naming_ordinary_data_does_not_excuse_its_loss(tmp_path: Path, damaged: str) -> None:
    assert "is ordinary data" in verdict(tmp_path, damaged, f"Not restored: @/data, @/{damaged}.", "data")


def test_folders_below_etc_and_removable_disks_are_ordinary_data() -> None:
    for path in map(Path, ("/etc/letsencrypt/live", "/run/media/disk", "/var/log/web", "/devices")):
        assert is_data(path) and not Source(path).is_system
    assert all(Source(Path(path)).is_system for path in ("/etc", "/etc/passwd", "/etc/cron.d/jobs", "/var/log"))
    assert not any(is_data(Path(path)) for path in ("/run/dbus", "/etc/localtime", "/dev/dri"))
