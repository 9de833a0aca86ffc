"""A data root of each release, for test_upgrade.py. `make release-root` adds that of the current version."""
