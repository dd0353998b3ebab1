"""Threading and fork helpers that depend on nothing else in kvtier."""
