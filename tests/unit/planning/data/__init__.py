"""Tables of cases for the planners of undo, rollback and snapshots."""
