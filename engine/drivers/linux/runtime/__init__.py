"""The engine's side of the container runtime: it turns OCI specs into plans, and sends them to the supervisor."""
