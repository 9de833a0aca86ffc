"""The protocols by which clients ask for builds."""
