"""What upgrades and backups save of a project, with real engines."""
