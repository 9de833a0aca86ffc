"""Hosts and networks for tests."""
