"""Decorators that turn a generator (see _runners) into a method that is blocking or async, for type checkers too."""

import functools
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from typing import Any, Concatenate, overload

from ._runners import AsyncRunner, Items, Steps, SyncRunner
from ._transport import Transport

type Runner = SyncRunner | AsyncRunner


class Handle[R: Runner]:
    """An object that sends requests. The type of its runner decides whether its methods must be awaited."""

    def __init__(self, runner: R, transport: Transport) -> None:
        self._runner = runner
        self._transport = transport


class _Method:
    """Replaces itself with a plain method when its class is created. Only type checkers use the __get__ of the subclasses."""

    _function: Callable[..., Any]

    def __set_name__(self, owner: type, name: str) -> None:
        function = self._function

        def run(handle: Handle[Any], /, *args: Any, **kwargs: Any) -> Any:
            return handle._runner.run(function(handle, *args, **kwargs))

        def iterate(handle: Handle[Any], /, *args: Any, **kwargs: Any) -> Any:
            return handle._runner.iterate(function(handle, *args, **kwargs))

        setattr(owner, name, functools.wraps(function)(iterate if isinstance(self, iteration) else run))


class operation[**P, T](_Method):
    """Declares a method that returns one result."""

    def __init__(self, function: Callable[Concatenate[Any, P], Steps[T]]) -> None:
        self._function = function

    @overload
    def __get__(self, handle: Handle[SyncRunner], owner: object) -> Callable[P, T]: ...
    @overload
    def __get__(self, handle: Handle[AsyncRunner], owner: object) -> Callable[P, Coroutine[Any, Any, T]]: ...
    def __get__(self, handle: Handle[Any] | None, owner: object) -> Any:
        raise NotImplementedError


class iteration[**P, T](_Method):
    """Declares a method whose result is for a "for" or "async for" loop."""

    def __init__(self, function: Callable[Concatenate[Any, P], Items[T]]) -> None:
        self._function = function

    @overload
    def __get__(self, handle: Handle[SyncRunner], owner: object) -> Callable[P, Generator[T]]: ...
    @overload
    def __get__(self, handle: Handle[AsyncRunner], owner: object) -> Callable[P, AsyncGenerator[T]]: ...
    def __get__(self, handle: Handle[Any] | None, owner: object) -> Any:
        raise NotImplementedError
