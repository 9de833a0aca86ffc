"""The record of a removed object that `docker undo` can restore."""

from engine.aggregates import kept
from engine.aggregates.decider import Cause
from tests.support.memory import Story

ID = kept.KeptID("front")
ROOT = Cause(actor="root", correlation="1")


def test_an_object_whose_restore_has_failed_can_be_restored_again() -> None:
    removed = kept.RemovedObject(kind=kept.ObjectKind.NETWORK, key="d1" * 32, name="front")
    restore = kept.RestoreKept(kept_id=ID, by=ROOT)
    story = Story(kept.DECIDER, ID, kept.ObjectKept(removed=removed, by=ROOT, at=1, until=2))
    story.when(restore, kept.ReportKeptRestored(kept_id=ID, error="file exists"))
    assert story.then(kept.KeptRestoreFailed(error="file exists")).error == "file exists"
    assert story.when(restore).then(kept.KeptRestoreRequested(by=ROOT)).error == ""
