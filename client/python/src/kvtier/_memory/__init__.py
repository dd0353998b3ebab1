"""Shared memory and device memory: receiving descriptors, mapping extents and viewing pages."""
