"""Netlink requests, built from pyroute2's messages."""
