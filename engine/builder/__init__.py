"""The builder: executes LLB graphs for BuildKit's clients and for the classic `POST /build`."""
