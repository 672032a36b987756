"""Serves hosts of protocol 7, and clusters without a directory group. Lower layers have a `legacy.py`."""
