"""The disk and the backup of a host for each release, for test_stored_hosts.py. Run this package to add new ones."""
