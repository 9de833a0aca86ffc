"""Plans of `docker undo`: what a removal keeps, which objects belong together, their limits and their return."""
