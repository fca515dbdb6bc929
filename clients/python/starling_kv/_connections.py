"""Sends each request over a shared or an ordinary connection.

Connections stay with the process and the event loop that opened them, because two users of one socket would read each other's responses.
Inherited ones are never closed, because that could disturb the parent process.
"""

import asyncio
import functools
import math
import ssl
import time
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import Future, wait

from ._messages import NetworkError, Request, Response
from ._process import Process, identify_process
from ._shared import DECLINED, Sharing
from ._shared_async import AsyncSharedConnection
from ._shared_sync import SharedCall, SyncSharedConnection
from ._workers import Workers
lazy from ._http_async import AsyncHTTP
lazy from ._http_sync import SyncHTTP

_CLOSED = "the client has been closed: create a new one"


def _defer_tls(tls: ssl.SSLContext | None) -> Callable[[], ssl.SSLContext]:
    """Return a function for the TLS settings. Loading the system's certificates is slow, so that happens only if they are needed."""
    return functools.cache(lambda: tls or ssl.create_default_context())


class _ProcessConnections:
    """The connections of a Client in one process."""

    def __init__(self, http: SyncHTTP, load_tls: Callable[[], ssl.SSLContext]) -> None:
        self._http = http
        self._workers = Workers()
        self._sharing = Sharing(lambda address: SyncSharedConnection(address, load_tls() if address.is_tls else None))

    def send(self, request: Request) -> Response | None:
        """Start or continue a request. Return None if it is late."""
        pending, request.pending = request.pending, None
        if pending is None and (connection := self._sharing.choose(request)):
            pending = connection.start(request)
        if isinstance(pending, SharedCall):
            outcome = pending.connection.wait(pending, request.late_at)
            if outcome is None:
                request.pending = pending
                return None
            if isinstance(outcome, NetworkError):
                raise outcome
            self._sharing.note_outcome(request, outcome)
            if outcome is not DECLINED:
                request.note_progress(outcome[0])
                return outcome
            pending = None
        if pending is None and request.late_at == math.inf:
            return self._send_ordinary(request)
        # urllib3 cannot suspend a request, so one that may become late needs a thread.
        future: Future[Response] = pending or self._workers.submit(self._send_ordinary, request)
        if wait([future], None if request.late_at == math.inf else request.late_at - time.monotonic()).done:
            return future.result()
        request.pending = future
        return None

    def send_in_background(self, request: Request) -> Future[Response | None]:
        return self._workers.submit(self.send, request)

    def close(self) -> None:
        self._sharing.close()
        self._http.close()

    def _send_ordinary(self, request: Request) -> Response:
        try:
            response = self._http.send(request)
        except NetworkError:
            self._sharing.note_failure(request)
            raise
        self._sharing.note_outcome(request, response)
        return response


class SyncConnections:
    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._load_tls = _defer_tls(tls)
        self._create_http = SyncHTTP  # This imports urllib3, which would otherwise make the first request look late.
        self._processes: dict[Process, _ProcessConnections] = {}
        self._is_closed = False

    def get(self) -> _ProcessConnections:
        """Return the connections of this process."""
        if self._is_closed:
            raise RuntimeError(_CLOSED)
        process = identify_process()
        if own := self._processes.get(process):
            return own
        return self._processes.setdefault(process, _ProcessConnections(self._create_http(self._load_tls), self._load_tls))

    def refuse_requests(self) -> None:
        self._is_closed = True

    def close(self) -> None:
        if own := self._processes.pop(identify_process(), None):
            own.close()


class _LoopConnections:
    """The connections of an AsyncClient in one event loop."""

    def __init__(self, http: AsyncHTTP, load_tls: Callable[[], ssl.SSLContext]) -> None:
        self.is_closed = False
        self._http = http
        self._sharing = Sharing(lambda address: AsyncSharedConnection(address, load_tls() if address.is_tls else None))

    async def send(self, request: Request) -> Response | None:
        """Start or continue a request. Return None if it is late."""
        pending, request.pending = request.pending, None
        if pending is None and (connection := self._sharing.choose(request)):
            pending = connection.start(request)
        elif isinstance(pending, asyncio.Task):
            response: Response = await pending
            return response
        if pending is not None:
            outcome = await pending
            if isinstance(outcome, tuple):
                self._sharing.note_outcome(request, outcome)
                request.note_progress(outcome[0])
                return outcome
            if isinstance(outcome, NetworkError):
                raise outcome
            if outcome is not DECLINED:
                request.pending = outcome
                return None
            self._sharing.note_outcome(request, outcome)
        if request.late_at == math.inf:
            return await self._send_ordinary(request)
        task = asyncio.create_task(self._send_ordinary(request))
        try:
            await asyncio.wait([task], timeout=request.late_at - time.monotonic())
        except asyncio.CancelledError:
            await cancel_tasks([task])
            raise
        if task.done():
            return task.result()
        request.pending = task
        return None

    def close(self) -> list[asyncio.Task[None]]:
        """Close all connections. Return the tasks that have opened the shared ones, which end within a few iterations of the loop."""
        self.is_closed = True
        self._http.close()
        return [connection.opening for connection in self._sharing.close()]

    async def _send_ordinary(self, request: Request) -> Response:
        try:
            response = await self._http.send(request)
        except NetworkError:
            self._sharing.note_failure(request)
            raise
        self._sharing.note_outcome(request, response)
        return response


class AsyncConnections:
    """Closes the connections of each event loop when that loop shuts down."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._load_tls = _defer_tls(tls)
        self._create_http = AsyncHTTP  # This imports aiohttp, which would otherwise make the first request look late.
        self._loops: dict[tuple[Process, asyncio.AbstractEventLoop], tuple[_LoopConnections, AsyncGenerator[None]]] = {}
        self._is_closed = False

    def get(self) -> _LoopConnections:
        """Return the connections of the running loop."""
        if self._is_closed:
            raise RuntimeError(_CLOSED)
        owner = identify_process(), asyncio.get_running_loop()
        if not (entry := self._loops.get(owner)) or entry[0].is_closed:  # Other generators may send requests during a shutdown.
            self._forget_closed_loops()
            connections = _LoopConnections(self._create_http(self._load_tls), self._load_tls)
            self._loops[owner] = entry = connections, _close_at_shutdown(connections)
            next(anext(entry[1]).__await__(), None)  # Starting the generator registers it with the loop.
        return entry[0]

    async def aclose(self) -> None:
        self._is_closed = True
        if entry := self._loops.pop((identify_process(), asyncio.get_running_loop()), None):
            await cancel_tasks(entry[0].close())
            await entry[1].aclose()
            await asyncio.sleep(0)  # The loop closes aborted sockets in its next iteration.

    def _forget_closed_loops(self) -> None:
        """If a loop did not shut down properly, the garbage collector closes its sockets."""
        for process, loop in list(self._loops):
            if loop.is_closed():
                self._loops.pop((process, loop), None)


async def _close_at_shutdown(connections: _LoopConnections) -> AsyncGenerator[None]:
    """A loop has no hook for its shutdown, but it closes all unfinished generators then."""
    process = identify_process()
    try:
        yield
    finally:
        if process == identify_process():
            connections.close()


async def cancel_tasks[T](tasks: list[asyncio.Task[T]]) -> None:
    """Cancel tasks, wait for them, and discard their errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
