"""`docker upgrade` and `docker rollback` on a simulated engine."""
