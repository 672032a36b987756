"""Atomic requests over several ranges: locks, the commit protocol, waiting and recovery."""
