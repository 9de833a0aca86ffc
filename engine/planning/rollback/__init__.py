"""Plans for `docker rollback`: what a deployment consists of, and the steps back to it."""
