"""What callers and replicas share: items, functions, log entries, locks, limits and errors. No I/O."""
