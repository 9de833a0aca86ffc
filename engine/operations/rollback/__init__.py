"""`docker rollback`: records deployments, and requests the way back to one."""
