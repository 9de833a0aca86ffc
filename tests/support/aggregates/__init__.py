"""Sample states and commands."""
