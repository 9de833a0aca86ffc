"""The log as plain SQL tables, for `replay sql` and `replay export --sqlite` (docs/guides/auditing.md)."""
