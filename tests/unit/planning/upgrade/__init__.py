"""The pure rules of `docker upgrade` and `docker rollback`."""
