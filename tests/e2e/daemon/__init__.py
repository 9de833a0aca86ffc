"""The engine's own life: start, reload, restart, upgrade, and a host in trouble."""
