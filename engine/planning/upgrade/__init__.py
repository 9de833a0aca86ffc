"""The rules of `docker upgrade` and `docker rollback`. Pure."""
