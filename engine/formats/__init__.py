"""Formats that the engine shares with other programs, such as Dockerfiles and the OCI runtime specification. Pure."""
