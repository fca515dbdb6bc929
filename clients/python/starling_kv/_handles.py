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


def _bind(function: Callable[..., Any], handle: object, run: Callable[[Any], Any]) -> Callable[..., Any]:
    method = function.__get__(handle)
    return functools.wraps(method)(lambda *args, **kwargs: run(method(*args, **kwargs)))


class operation[**P, T]:
    """Declares a method that returns one result."""

    def __init__(self, function: Callable[Concatenate[Any, P], Steps[T]]) -> None:
        self._function = function

    @overload
    def __get__(self, handle: Handle[SyncRunner], owner: object) -> Callable[P, T]: ...
    @overload
    def __get__(self, handle: Handle[AsyncRunner], owner: object) -> Callable[P, Coroutine[Any, Any, T]]: ...
    def __get__(self, handle: Handle[Any] | None, owner: object) -> Any:
        return self._function if handle is None else _bind(self._function, handle, handle._runner.run)


class iteration[**P, T]:
    """Declares a method whose result is for a "for" or "async for" loop."""

    def __init__(self, function: Callable[Concatenate[Any, P], Items[T]]) -> None:
        self._function = function

    @overload
    def __get__(self, handle: Handle[SyncRunner], owner: object) -> Callable[P, Generator[T]]: ...
    @overload
    def __get__(self, handle: Handle[AsyncRunner], owner: object) -> Callable[P, AsyncGenerator[T]]: ...
    def __get__(self, handle: Handle[Any] | None, owner: object) -> Any:
        return self._function if handle is None else _bind(self._function, handle, handle._runner.iterate)
