"""Plans for `docker undo`: what is kept of removed objects, for how long, and how they are restored."""
