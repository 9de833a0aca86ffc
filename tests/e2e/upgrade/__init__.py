"""`docker upgrade` and `docker rollback`, with the real CLI and Compose."""
