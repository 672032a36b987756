"""Where replicas and leaders should be. Decisions only, without I/O."""
