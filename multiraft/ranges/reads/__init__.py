"""Reads that take several requests: scans, key listings and waits for a change."""
