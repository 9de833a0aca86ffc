"""`make trial NAME=public`: popular images from the real registries, on a throw-away engine (tests/README.md)."""
