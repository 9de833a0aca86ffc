"""The client of OCI registries. Start with client.py."""
