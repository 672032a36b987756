"""Atomic requests over several ranges: the coordinator and its commit protocol."""
