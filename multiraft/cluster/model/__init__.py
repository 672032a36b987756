"""The placement table, moves, settings and configuration."""
