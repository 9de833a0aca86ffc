"""Moves blobs between the engine and registries, clients and GitHub Actions."""
