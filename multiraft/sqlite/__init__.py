"""A replicated SQLite database for each range."""

from multiraft.database_errors import Abort
from multiraft.sqlite.machine import SqliteMachine

__all__ = ["Abort", "SqliteMachine"]
