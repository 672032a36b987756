"""Test tools for applications: `check_database` for `multiraft.ranges`, the others for state machines.

pytest imports this package for its plugin in every run, so everything is imported on first use.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from multiraft.testing.cluster import check_cluster
    from multiraft.testing.database import Report, check_database
    from multiraft.testing.machines import check_machine

__all__ = ["Report", "check_cluster", "check_database", "check_machine"]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = {"check_cluster": "cluster", "check_machine": "machines"}.get(name, "database")
        return getattr(import_module(f"{__name__}.{module}"), name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
