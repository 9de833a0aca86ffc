"""The log's only writer: deciding commands, group commit, and the SQLite file."""
