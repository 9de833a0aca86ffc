"""Operations on containers, and what a container's process needs to run."""
