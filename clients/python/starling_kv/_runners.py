"""The only code that differs between Client and AsyncClient.

Every operation is a generator that does no I/O. It yields an effect, such as Send or Sleep, and a runner performs the effect
and resumes the generator with the result or the exception. Read "yield from" as "await".
"""

import asyncio
import inspect
import time
from collections.abc import AsyncGenerator, Generator
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, cast

import httpx

from ._connections import Connections, LoopConnections

T = TypeVar("T")


@dataclass
class Send:
    """Sends a request. The result is the response and its body, which is not decompressed."""

    request: httpx.Request


@dataclass
class Sleep:
    seconds: float


@dataclass
class Resolve:
    """Awaits the result of an application's function, if it is awaitable."""

    value: object


@dataclass
class Emit(Generic[T]):
    """Passes an item to the application's loop."""

    item: T


Effect = Send | Sleep | Resolve
Steps = Generator[Effect, Any, T]
Items = Generator[Effect | Emit[T], Any, None]


def _emit_result(steps: Steps[T]) -> Items[T]:
    result = yield from steps
    yield Emit(result)


class _Stepper(Generic[T]):
    """Iterates over a generator's effects. The runner stores the result or the error of each before it takes the next."""

    def __init__(self, steps: Items[T]) -> None:
        self._steps = steps
        self.result: object = None
        self.error: Exception | None = None

    def __iter__(self) -> "_Stepper[T]":
        return self

    def __next__(self) -> Effect | Emit[T]:
        result, error, self.result, self.error = self.result, self.error, None, None
        return self._steps.send(result) if error is None else self._steps.throw(error)


class SyncRunner:
    def __init__(self, connections: Connections[httpx.Client]) -> None:
        self.connections = connections

    def run(self, steps: Steps[T]) -> T:
        [result] = self.iterate(_emit_result(steps))
        return result

    def iterate(self, steps: Items[T]) -> Generator[T, None, None]:
        stepper = _Stepper(steps)
        for effect in stepper:
            if isinstance(effect, Emit):
                yield effect.item
                continue
            try:
                stepper.result = self._perform(effect)
            except Exception as error:  # noqa: BLE001 - it is raised again inside the generator
                stepper.error = error

    def _perform(self, effect: Effect) -> object:
        match effect:
            case Send(request):
                response = self.connections.get(request.url).send(request, stream=True)
                try:
                    return response, b"".join(cast(httpx.SyncByteStream, response.stream))
                finally:
                    response.close()
            case Sleep(seconds):
                time.sleep(seconds)
                return None
            case Resolve(value):
                if inspect.isawaitable(value):
                    raise TypeError("Client cannot call an async function: use AsyncClient")
                return value


class AsyncRunner:
    def __init__(self, connections: LoopConnections) -> None:
        self.connections = connections

    async def run(self, steps: Steps[T]) -> T:
        [result] = [item async for item in self.iterate(_emit_result(steps))]
        return result

    async def iterate(self, steps: Items[T]) -> AsyncGenerator[T, None]:
        stepper = _Stepper(steps)
        for effect in stepper:
            if isinstance(effect, Emit):
                yield effect.item
                continue
            try:
                stepper.result = await self._perform(effect)
            except Exception as error:  # noqa: BLE001 - it is raised again inside the generator
                stepper.error = error

    async def _perform(self, effect: Effect) -> object:
        match effect:
            case Send(request):
                response = await (await self.connections.get(request.url)).send(request, stream=True)
                try:
                    return response, b"".join([chunk async for chunk in cast(httpx.AsyncByteStream, response.stream)])
                finally:
                    await response.aclose()
            case Sleep(seconds):
                await asyncio.sleep(seconds)
                return None
            case Resolve(value):
                return await value if inspect.isawaitable(value) else value
