"""The order of starts, retries of failed starts, and restarts of unhealthy containers."""
