"""The consistency check: compares the replicas of a group, and removes those that differ."""
