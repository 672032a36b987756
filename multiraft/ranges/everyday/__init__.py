"""Locks, snapshots, scans and bulk writes on the calling side. They need only a `Backend`."""
