"""What a client serves to its build: files, credentials, secrets and policies."""
