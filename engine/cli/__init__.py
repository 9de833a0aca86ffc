"""The command `ishmaeld` and its subcommands."""
