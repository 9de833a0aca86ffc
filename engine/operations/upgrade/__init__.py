"""`docker upgrade` and `docker rollback`: their requests, and the workflows that check and roll back."""
