"""The only code that differs between Client and AsyncClient.

Every operation is a generator that does no I/O. It yields an effect, such as a Request or Sleep, and a runner performs the effect
and resumes the generator with the result or the exception. Read "yield from" as "await".
"""

import asyncio
import contextlib
import inspect
import math
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable
from dataclasses import dataclass
from typing import Any

from ._connections import AsyncConnections, SyncConnections, cancel_tasks
from ._messages import Request
from ._process import Process, identify_process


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
    """Runs two branches concurrently, in the caller's thread.

    The result is the first outcome that is final, or otherwise that of second. The other branch is cancelled.
    """

    first: Steps[Any]
    second: Steps[Any]
    is_final: Callable[[Any, bool], bool]
    """Receives the result or the exception of a branch, and whether that branch is first."""


@dataclass
class Emit[T]:
    """Passes items to the application's loop."""

    items: Iterable[T]


type Effect = Request | Sleep | Resolve | Spawn | Race
type Steps[T] = Generator[Effect, Any, T]
type Items[T] = Generator[Effect | Emit[T], Any]
type _Branch = Generator[float, None, Any]
"""Steps that run beside others. Instead of blocking, they yield the time until which only a response can let them continue."""


class SyncRunner:
    def __init__(self, connections: SyncConnections) -> None:
        self._connections = connections
        self._threads: dict[threading.Thread, Process] = {}

    def close(self) -> None:
        self._connections.refuse_requests()
        for thread, process in self._threads.copy().items():
            if process == identify_process():
                thread.join()  # Closing its socket would not wake it.
        self._connections.close()

    def run[T](self, steps: Steps[T]) -> T:
        try:
            effect = next(steps)
            while True:
                try:
                    result = self._perform(effect)
                except Exception as error:  # noqa: BLE001 - it is raised again inside the generator
                    effect = steps.throw(error)
                else:
                    effect = steps.send(result)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]

    def iterate[T](self, steps: Items[T]) -> Generator[T]:
        effect = next(steps, None)
        while effect is not None:
            if isinstance(effect, Emit):
                yield from effect.items
                effect = next(steps, None)
            else:
                effect = self.run(_advance(steps, effect))

    def _perform(self, effect: Effect) -> object:
        if isinstance(effect, Request):
            return self._connections.get().send(effect)
        match effect:
            case Sleep(seconds):
                time.sleep(seconds)
            case Resolve(value):
                if inspect.isawaitable(value):
                    raise TypeError("Client cannot call an async function: use AsyncClient")
                return value
            case Spawn(steps):
                self._spawn(steps)
            case Race():
                return self._race(effect)
        return None

    def _spawn(self, steps: Steps[None]) -> None:
        for old, process in self._threads.copy().items():
            if process != identify_process() or not old.is_alive():
                self._threads.pop(old, None)
        thread = threading.Thread(target=self.run, args=[steps], name="starling_kv", daemon=True)
        with contextlib.suppress(RuntimeError):  # The process has too many threads, or is exiting.
            thread.start()
            self._threads[thread] = identify_process()

    def _race(self, race: Race) -> object:
        """Take turns between the branches. Only their requests run in other threads, where an abandoned one ends by its time limit."""
        has_response = threading.Event()
        with contextlib.closing(self._interleave(race, has_response)) as turns:
            try:
                while True:
                    until = next(turns)
                    has_response.wait(None if until == math.inf else until - time.monotonic())
                    has_response.clear()
            except StopIteration as stop:
                return stop.value

    def _interleave(self, race: Race, has_response: threading.Event) -> _Branch:
        running = {True: self._run_branch(race.first, has_response), False: self._run_branch(race.second, has_response)}
        outcomes: dict[bool, object] = {}  # Like running, this is indexed by whether the branch is first.
        decisive = False
        while running:
            until = math.inf
            for is_first, branch in list(running.items()):
                try:
                    until = min(until, next(branch))
                    continue
                except StopIteration as stop:
                    outcomes[is_first] = stop.value
                except Exception as error:  # noqa: BLE001 - it is raised below if it decides the race
                    outcomes[is_first] = error
                del running[is_first]
                if race.is_final(outcomes[is_first], is_first):
                    decisive, running = is_first, {}
                    break
            if running:
                yield until
        if isinstance(outcome := outcomes[decisive], Exception):
            raise outcome
        return outcome

    def _run_branch(self, steps: Steps[Any], has_response: threading.Event) -> _Branch:
        try:
            effect = next(steps)
            while True:
                try:
                    result = yield from self._perform_in_branch(effect, has_response)
                except Exception as error:  # noqa: BLE001 - it is raised again inside the generator
                    effect = steps.throw(error)
                else:
                    effect = steps.send(result)
        except StopIteration as stop:
            return stop.value

    def _perform_in_branch(self, effect: Effect, has_response: threading.Event) -> _Branch:
        match effect:
            case Request():
                future = self._connections.get().send_in_background(effect)
                future.add_done_callback(lambda _: has_response.set())
                try:
                    while not future.done():
                        yield math.inf
                except GeneratorExit:
                    effect.note_progress = lambda _: None  # As with a cancelled request, the response no longer counts.
                    raise
                return future.result()
            case Sleep(seconds):
                until = time.monotonic() + seconds
                while time.monotonic() < until:
                    yield until
                return None
            case Race():
                return (yield from self._interleave(effect, has_response))
        return self._perform(effect)


class AsyncRunner:
    def __init__(self, connections: AsyncConnections) -> None:
        self._connections = connections
        self._tasks: set[asyncio.Task[None]] = set()

    async def aclose(self) -> None:
        await cancel_tasks([task for task in self._tasks.copy() if task.get_loop() is asyncio.get_running_loop()])
        await self._connections.aclose()

    async def run[T](self, steps: Steps[T]) -> T:
        try:
            effect = next(steps)
            while True:
                try:
                    result = await self._perform(effect)
                except Exception as error:  # noqa: BLE001 - it is raised again inside the generator
                    effect = steps.throw(error)
                else:
                    effect = steps.send(result)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]

    async def iterate[T](self, steps: Items[T]) -> AsyncGenerator[T]:
        effect = next(steps, None)
        while effect is not None:
            if isinstance(effect, Emit):
                for item in effect.items:
                    yield item
                effect = next(steps, None)
            else:
                effect = await self.run(_advance(steps, effect))

    def _perform(self, effect: Effect) -> Awaitable[object]:
        return self._connections.get().send(effect) if isinstance(effect, Request) else self._perform_locally(effect)

    async def _perform_locally(self, effect: Sleep | Resolve | Spawn | Race) -> object:
        match effect:
            case Sleep(seconds):
                await asyncio.sleep(seconds)
            case Resolve(value):
                return await value if inspect.isawaitable(value) else value
            case Spawn(steps):
                self._tasks.difference_update([task for task in self._tasks.copy() if task.done() or task.get_loop().is_closed()])
                self._tasks.add(asyncio.create_task(self.run(steps)))
            case Race():
                return await self._race(effect)
        return None

    async def _race(self, race: Race) -> object:
        # A branch that was cancelled before its start would not cancel the open request that it takes over.
        loop = asyncio.get_running_loop()
        first, second = tasks = [asyncio.Task(self.run(steps), loop=loop, eager_start=True) for steps in (race.first, race.second)]
        try:
            running = list(tasks)
            while running:
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                for task in [task for task in running if task.done()]:
                    running.remove(task)
                    if race.is_final(task.exception() or task.result(), task is first):
                        return task.result()
            return second.result()
        finally:
            await cancel_tasks(tasks)


def _advance[T](steps: Items[T], effect: Effect | Emit[T]) -> Steps[Emit[T] | None]:
    """Continue an iteration from one of its effects. Return its next items, or None at its end."""
    try:
        while not isinstance(effect, Emit):
            try:
                result = yield effect
            except Exception as error:  # noqa: BLE001 - it is raised again inside the generator
                effect = steps.throw(error)
            else:
                effect = steps.send(result)
    except StopIteration:
        return None
    return effect
