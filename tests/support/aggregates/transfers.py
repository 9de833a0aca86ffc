"""States and commands of transfers."""

from engine.aggregates.image.transfer import BeginTransfer, ReleaseLease, ReportTransferDone, ReportTransferFailed

IMAGE = "sha256:" + "e5" * 32
BEGIN = BeginTransfer(transfer_id="t1", at=1, kind="pull", reference="alpine")
DONE = ReportTransferDone(transfer_id="t1", images=(IMAGE,))
FAILED = ReportTransferFailed(transfer_id="t1", error="no route to host")
CUT = ReportTransferFailed(transfer_id="t1", error="cut", kept_until=5)
RELEASE = ReleaseLease(transfer_id="t1", reason="the transfer was not retried")
