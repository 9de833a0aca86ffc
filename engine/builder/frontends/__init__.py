"""Runs frontends, which produce the graphs of builds."""
