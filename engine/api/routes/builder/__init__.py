"""The routes of builds: the classic protocol and BuildKit's."""
