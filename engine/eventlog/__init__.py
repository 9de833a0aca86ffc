"""The event log: the writer, the file with its hash chain, folds, snapshots and the archive.

The only package that uses `eventsourcing`.
"""
