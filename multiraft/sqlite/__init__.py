"""A replicated SQLite database for each range."""

from multiraft.database_errors import Abort
from multiraft.sqlite.machine import SqliteMachine
from multiraft.sqlite.tenant import Result, Tenant
from multiraft.sqlite.tenants import Tenants

__all__ = ["Abort", "Result", "SqliteMachine", "Tenant", "Tenants"]
