"""Formats that other programs define: Dockerfiles, build graphs, the OCI runtime specification and bbolt. Pure."""
