"""Checks at import that a library still has the internals that a module relies on.

pyproject.toml bounds the version of each such library, but an installation can override the bound. Without
the check, an override of a renamed method would silently never be called.
"""

from __future__ import annotations


def require_internals(library: str, owner: object, *names: str) -> None:
    """Raise `ImportError` unless the class or module `owner` has `names`, or its `__init__` uses them."""
    code = getattr(vars(owner).get("__init__"), "__code__", None)
    missing = [name for name in names if not hasattr(owner, name) and not (code and name in code.co_names)]
    if missing:
        raise unsupported(library, f"{getattr(owner, '__name__', owner)} has no {', '.join(missing)}")


def unsupported(library: str, reason: str) -> ImportError:
    from importlib.metadata import version  # slow to import

    return ImportError(
        f"multiraft does not work with {library} {version(library)}: {reason}. "
        "Install a version that multiraft's requirements allow; `pip check` shows them."
    )
