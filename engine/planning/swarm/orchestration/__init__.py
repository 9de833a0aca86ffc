"""The leader's planners: they turn services into tasks, and schedule, update and restart those."""
