"""Real hosts on a simulated clock, network and disk. Internal: `check_database` and tests/sim build on it."""
