"""Operations on networks, including those with plugins."""
