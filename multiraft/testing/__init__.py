"""Test tools for applications: `check_database` for `multiraft.ranges`, `check_machine` for state machines.

pytest imports this package for its plugin in every run, so everything is imported on first use.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from multiraft.testing.database import Report, check_database
    from multiraft.testing.machines import check_machine

__all__ = ["Report", "check_database", "check_machine"]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(
            import_module(f"{__name__}.{'machines' if name == 'check_machine' else 'database'}"), name
        )

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
