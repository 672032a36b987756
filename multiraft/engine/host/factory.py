"""Machine factories that ask for their host's data directory, by a parameter named `data_dir`."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any

from multiraft.engine.groups.guard import shown
from multiraft.errors import ConfigError
from multiraft.interfaces import MachineFactory, StateMachine
from multiraft.runtime import system
from multiraft.runtime.application import load_callable
from multiraft.runtime.signatures import signature_of

AnyFactory = Callable[..., StateMachine | MachineFactory]
"""`machines(group_id)`, `machines(group_id, data_dir)`, or `machines(data_dir)`, which returns the first."""
Wrap = Callable[[MachineFactory], MachineFactory]


_VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
_GROUP_NAME = re.compile(r"_*(g|g?id|group|group_?id)?_*")


def _without_default(signature: inspect.Signature) -> list[inspect.Parameter]:
    return [p for p in signature.parameters.values() if p.default is p.empty and p.kind not in _VARIADIC]


def _is_variadic(machines: Any) -> bool:
    with suppress(ValueError):  # a wrapper in C, such as that of `functools.cache`
        own = signature_of(machines, follow_wrapped=False).parameters.values()
        return any(each.kind in _VARIADIC for each in own)
    return True


def _signature(machines: Any) -> inspect.Signature:
    """`functools.wraps` shows the wrapped function's parameters, also those that the wrapper supplies."""
    shown = signature_of(machines)
    outer = inspect.unwrap(machines, stop=lambda each: not _is_variadic(each))
    if _is_variadic(outer):
        return shown
    own = signature_of(outer, follow_wrapped=False)
    if [*own.parameters][:1] == ["data_dir"]:  # even with a default, it cannot be meant for the group's id
        return shown
    names, wanted = [each.name for each in _without_default(own)], _without_default(shown)
    only_renames = len(names) == len(wanted) and not all(map(_GROUP_NAME.fullmatch, names))
    return shown if only_renames or len(names) > len(wanted) else own


def _required(machines: Any) -> list[inspect.Parameter]:
    try:
        return _without_default(_signature(machines))
    except (TypeError, ValueError):
        return []


def takes_data_dir(machines: object) -> bool:
    return any(each.name == "data_dir" for each in _required(machines))


def load_factory(reference: str, field: str) -> AnyFactory:
    """Import `MODULE:NAME`. Raises: ConfigError, also if no host could call it."""
    machines = load_callable(reference, field)
    try:
        if not takes_data_dir(machines):
            _signature(machines).bind(1)
        elif len(_required(machines)) > 1:
            signature_of(with_data_dir(machines, Path())).bind(1)
    except TypeError:
        reason = f"{reference} must take (group_id), (group_id, data_dir) or (data_dir)"
        raise ConfigError(field, reason) from None
    except ValueError:
        pass  # compiled, without a signature
    return machines


def with_data_dir(machines: Callable[..., Any], path: Path) -> Callable[..., Any]:
    first = _required(machines)[0]
    is_first = first.name == "data_dir" and first.kind is not first.KEYWORD_ONLY
    bound = partial(machines, path) if is_first else partial(machines, data_dir=path)
    if not (hasattr(machines, "__wrapped__") and _is_variadic(machines)):
        return bound

    @wraps(bound)
    def either(*group: object) -> Any:
        """Only a call shows whether a wrapper with `*args` or `**kwargs` supplies the directory itself."""
        try:
            return bound(*group)
        except TypeError:
            with suppress(TypeError):
                return machines(*group)
            raise

    return either


@contextmanager
def opened_factory(machines: Any, data_dir: str) -> Iterator[MachineFactory]:
    """What makes the machines of one host. A store that is opened here is closed. Raises: ConfigError."""
    if not takes_data_dir(machines):
        yield machines
        return
    path = Path(data_dir).absolute()
    try:
        system.make_directories(path)
    except OSError as error:
        raise ConfigError("data_dir", f"cannot create {path}: {error.strerror}") from None
    bound = with_data_dir(machines, path)
    if len(_required(machines)) > 1:
        yield bound
        return
    try:
        store = bound()
    except Exception as error:
        raise ConfigError("machines", f"opening them in {path} raised {shown(error)}") from error
    if not callable(store):
        reason = f"a factory of only data_dir must return a function of the group id, not {store!r:.80}"
        raise ConfigError("machines", reason)
    try:
        yield store
    finally:
        if hasattr(store, "close") and not isinstance(store, type):
            store.close()
