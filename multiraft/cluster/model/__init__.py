"""The placement table, moves, settings and configuration. Data only, without I/O."""
