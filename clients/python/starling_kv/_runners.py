"""The only code that differs between Client and AsyncClient.

Every operation is a generator that does no I/O. It yields an effect, such as Send or Sleep, and a runner performs the effect
and resumes the generator with the result or the exception. Read "yield from" as "await".
"""

import asyncio
import contextlib
import inspect
import threading
import time
from collections.abc import AsyncGenerator, Callable, Generator
from dataclasses import dataclass
from typing import Any, cast

import httpx

from ._connections import Connections, LoopConnections
from ._process import Process, identify_process

_CANCEL_INTERVAL = 0.1


@dataclass
class Send:
    """Sends a request. The result is the response and its body, which is not decompressed."""

    request: httpx.Request
    note_progress: Callable[[int], None] = lambda _: None
    """Receives the status when the headers arrive, and again with each part of the body."""


@dataclass
class Sleep:
    seconds: float


@dataclass
class Resolve:
    """Awaits the result of an application's function, if it is awaitable."""

    value: object


@dataclass
class Spawn:
    """Runs steps in the background, until they end or the runner is closed. They must limit their own time, and raise nothing."""

    steps: Steps[None]


@dataclass
class Race:
    """Runs two branches concurrently. Only AsyncRunner supports this.

    The result is the first outcome that is final, or otherwise that of second. The other branch is cancelled.
    """

    first: Steps[Any]
    second: Steps[Any]
    is_final: Callable[[Any, bool], bool]
    """Receives the result or the exception of a branch, and whether that branch is first."""


@dataclass
class Emit[T]:
    """Passes an item to the application's loop."""

    item: T


type Effect = Send | Sleep | Resolve | Spawn | Race
type Steps[T] = Generator[Effect, Any, T]
type Items[T] = Generator[Effect | Emit[T], Any]


def _emit_result[T](steps: Steps[T]) -> Items[T]:
    result = yield from steps
    yield Emit(result)


class _Stepper[T]:
    """Iterates over a generator's effects. The runner stores the result or the error of each before it takes the next."""

    def __init__(self, steps: Items[T]) -> None:
        self._steps = steps
        self.result: object = None
        self.error: Exception | None = None

    def __iter__(self) -> _Stepper[T]:
        return self

    def __next__(self) -> Effect | Emit[T]:
        result, error, self.result, self.error = self.result, self.error, None, None
        return self._steps.send(result) if error is None else self._steps.throw(error)


class SyncRunner:
    can_race = False

    def __init__(self, connections: Connections[httpx.Client]) -> None:
        self._connections = connections
        self._threads: dict[threading.Thread, Process] = {}

    def close(self) -> None:
        self._connections.refuse_requests()
        for thread, process in self._threads.copy().items():
            if process == identify_process():
                thread.join()  # Closing its socket would not wake it.
        for http in self._connections.detach(None):
            http.close()

    def run[T](self, steps: Steps[T]) -> T:
        [result] = self.iterate(_emit_result(steps))
        return result

    def iterate[T](self, steps: Items[T]) -> Generator[T]:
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
            case Send(request, note_progress):
                response, chunks = self._connections.get(request.url).send(request, stream=True), []
                try:
                    note_progress(response.status_code)
                    for chunk in cast(httpx.SyncByteStream, response.stream):
                        note_progress(response.status_code)
                        chunks.append(chunk)
                    return response, b"".join(chunks)
                finally:
                    response.close()
            case Sleep(seconds):
                time.sleep(seconds)
                return None
            case Resolve(value):
                if inspect.isawaitable(value):
                    raise TypeError("Client cannot call an async function: use AsyncClient")
                return value
            case Spawn(steps):
                self._spawn(steps)
                return None
            case Race():
                raise NotImplementedError

    def _spawn(self, steps: Steps[None]) -> None:
        for old, process in self._threads.copy().items():
            if process != identify_process() or not old.is_alive():
                self._threads.pop(old, None)
        thread = threading.Thread(target=self.run, args=[steps], name="starling_kv", daemon=True)
        with contextlib.suppress(RuntimeError):  # The process has too many threads, or is exiting.
            thread.start()
            self._threads[thread] = identify_process()


class AsyncRunner:
    can_race = True

    def __init__(self, connections: LoopConnections) -> None:
        self._connections = connections
        self._tasks: set[asyncio.Task[None]] = set()

    async def aclose(self) -> None:
        await _cancel([task for task in self._tasks.copy() if task.get_loop() is asyncio.get_running_loop()])
        await self._connections.aclose()

    async def run[T](self, steps: Steps[T]) -> T:
        [result] = [item async for item in self.iterate(_emit_result(steps))]
        return result

    async def iterate[T](self, steps: Items[T]) -> AsyncGenerator[T]:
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
            case Send(request, note_progress):
                response, chunks = await (await self._connections.get(request.url)).send(request, stream=True), []
                try:
                    note_progress(response.status_code)
                    async for chunk in cast(httpx.AsyncByteStream, response.stream):
                        note_progress(response.status_code)
                        chunks.append(chunk)
                    return response, b"".join(chunks)
                finally:
                    await response.aclose()
            case Sleep(seconds):
                await asyncio.sleep(seconds)
                return None
            case Resolve(value):
                return await value if inspect.isawaitable(value) else value
            case Spawn(steps):
                self._tasks.difference_update([task for task in self._tasks.copy() if task.done() or task.get_loop().is_closed()])
                self._tasks.add(asyncio.create_task(self.run(steps)))
                return None
            case Race():
                return await self._race(effect)

    async def _race(self, race: Race) -> object:
        first, second = tasks = [asyncio.create_task(self.run(steps)) for steps in (race.first, race.second)]
        try:
            while running := [task for task in tasks if not task.done()]:
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    if task.done() and race.is_final(task.exception() or task.result(), task is first):
                        return task.result()
            return second.result()
        finally:
            await _cancel(tasks)


async def _cancel(tasks: list[asyncio.Task[Any]]) -> None:
    """Cancel tasks, and wait for them. This repeats, because httpx can lose a cancellation that arrives just as it has connected."""
    while running := [task for task in tasks if task.cancel()]:
        await asyncio.wait(running, timeout=_CANCEL_INTERVAL)
