"""The way of a request to one range: batching, proposing, waiting for locks, retries and recovery."""

from multiraft import moved as _moved  # noqa: F401 - makes the former modules importable
