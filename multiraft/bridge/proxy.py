"""Proxies for objects in the trio thread, and descriptors that give them the signatures of the originals."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Set
from contextlib import AbstractAsyncContextManager
from functools import partial, update_wrapper
from inspect import signature
from typing import TYPE_CHECKING, Any, ClassVar, Concatenate, Generic, ParamSpec, TypeVar, overload

if TYPE_CHECKING:
    from multiraft import aio, sync

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


class Proxy:
    """Stands for `target`, which only the portal's thread may touch. A connected database has a `Direct`."""

    _classes: ClassVar[dict[type, type[Proxy]]]
    """The proxy class for each class of results that needs one."""

    def __init__(self, portal: Any, target: Any) -> None:
        self._portal, self._target = portal, target

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Proxy) and other._target is self._target

    def __hash__(self) -> int:
        return id(self._target)

    def _call(self, function: Callable[..., Awaitable[Any]], /, *args: Any, **options: Any) -> Any:
        """Run an async function in the trio thread. A coroutine under asyncio; otherwise it blocks."""
        raise NotImplementedError

    def _export(self, value: Any) -> Any:
        """Make a value safe for other threads: proxy the host's objects, and copy its live collections."""
        if type(value) in self._classes:
            return self._classes[type(value)](self._portal, value)
        if isinstance(value, Mapping):
            return {key: self._export(each) for key, each in value.items()}
        if isinstance(value, Set):
            return {self._export(each) for each in value}
        return value


class _Member:
    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def _get(self, proxy: Proxy | None) -> Any:
        if proxy is None:
            return self
        method = getattr(proxy._target, self._name)
        bound = vars(proxy)[self._name] = update_wrapper(self._bind(proxy, method), method)
        return bound

    def _bind(self, proxy: Proxy, method: Any) -> Callable[..., Any]:
        raise NotImplementedError


class Awaited(_Member, Generic[P, R]):
    """An async method. With `returns`, its result contains objects that need proxies."""

    @overload
    def __init__(self, method: Callable[Concatenate[Any, P], Awaitable[R]]) -> None: ...
    @overload
    def __init__(self, method: Callable[Concatenate[Any, P], Any], returns: Callable[..., R]) -> None: ...
    def __init__(self, method: Any, returns: Any = None) -> None:
        self.__doc__, self._exports = method.__doc__, returns is not None
        self._iterables = [
            (position, each.name)
            for position, each in enumerate(signature(method).parameters.values(), -1)
            if str(each.annotation).startswith("Iterable[")
        ]

    @overload
    def __get__(self, proxy: aio.AsyncProxy, owner: type) -> Callable[P, Coroutine[Any, Any, R]]: ...
    @overload
    def __get__(self, proxy: sync.BlockingProxy, owner: type) -> Callable[P, R]: ...
    def __get__(self, proxy: Any, owner: type) -> Any:
        return self._get(proxy)

    def _bind(self, proxy: Proxy, method: Any) -> Callable[..., Any]:
        async def exported(*args: Any, **options: Any) -> Any:
            return proxy._export(await method(*args, **options))

        call = partial(proxy._call, getattr(type(proxy._target), self._name), proxy._target)
        if self._exports:
            call = partial(proxy._call, exported)
        return partial(self._with_lists, call) if self._iterables else call

    def _with_lists(self, call: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Consume iterables in the caller's thread: a generator may block, or use the database."""
        listed = [*args]
        for position, name in self._iterables:
            if name in options:
                options[name] = [*options[name]]
            elif position < len(args):
                listed[position] = [*args[position]]
        return call(*listed, **options)


class Plain(_Member, Generic[P, R]):
    """A method that is not async. The caller blocks for one turn of the trio thread."""

    def __init__(self, method: Callable[Concatenate[Any, P], R]) -> None:
        self.__doc__ = method.__doc__

    def __get__(self, proxy: Proxy, owner: type) -> Callable[P, R]:
        bound: Callable[P, R] = self._get(proxy)
        return bound

    def _bind(self, proxy: Proxy, method: Any) -> Callable[..., Any]:
        return lambda *args, **options: proxy._portal.evaluate(partial(method, *args, **options))


class Attribute(_Member, Generic[T]):
    """An attribute or a property. A `constant` one is read without the trio thread."""

    def __init__(self, *, constant: bool = False) -> None:
        self._constant = constant

    def __get__(self, proxy: Proxy | None, owner: type) -> T:
        value: T = self._get(proxy)
        return value

    def _get(self, proxy: Proxy | None) -> Any:
        if proxy is None:
            return self

        def read() -> Any:
            return proxy._export(getattr(proxy._target, self._name))

        return read() if self._constant or proxy._portal.is_closed else proxy._portal.evaluate(read)


class Iterated(_Member, Generic[P, T]):
    """A method that returns an async iterator. A `lazy` one touches the host only when it is iterated."""

    def __init__(self, method: Callable[Concatenate[Any, P], AsyncIterator[T]], *, lazy: bool = True) -> None:
        self.__doc__, self._lazy = method.__doc__, lazy

    @overload
    def __get__(self, proxy: aio.AsyncProxy, owner: type) -> Callable[P, aio.Stream[T]]: ...
    @overload
    def __get__(self, proxy: sync.BlockingProxy, owner: type) -> Callable[P, sync.Stream[T]]: ...
    def __get__(self, proxy: Any, owner: type) -> Any:
        return self._get(proxy)

    def _bind(self, proxy: Proxy, method: Any) -> Callable[..., Any]:
        def iterate(*args: Any, **options: Any) -> Any:
            make = partial(method, *args, **options)
            source = make() if self._lazy else proxy._portal.evaluate(make)
            return proxy._export(Buffer(source, proxy._portal.lock()))

        return iterate


class Buffer:
    """Items of an async iterator. They wait here, not in a job's result, so that cancellation loses none."""

    def __init__(self, source: Any, lock: AbstractAsyncContextManager[object]) -> None:
        self.items: deque[Any] = deque()
        self.has_ended = False
        self._source, self._lock = source, lock

    async def fill(self) -> None:
        async with self._lock:
            if not self.items and not self.has_ended:
                try:
                    self.items.append(await anext(self._source))
                except StopAsyncIteration:
                    self.has_ended = True
                if hasattr(self._source, "take"):
                    self.items.extend(self._source.take())

    async def aclose(self) -> None:
        self.has_ended = True
        self.items.clear()
        if hasattr(self._source, "aclose"):
            await self._source.aclose()
