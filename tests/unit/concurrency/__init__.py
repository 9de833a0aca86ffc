"""ErrorKind isolation and tasks."""
