"""Blobs, layers, root file systems and build snapshots under the data root. See docs/internals/design/storage.md."""
