"""Stories on simulated engines and swarms."""
