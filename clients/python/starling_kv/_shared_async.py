"""A shared connection for the tasks of one event loop. A call costs one future, and all calls share one timer."""

import asyncio
import contextvars
import math
import ssl
import time
from dataclasses import dataclass
from typing import cast

from ._address import Address
from ._messages import CONNECT_TIMEOUT, NetworkError, Request
from ._shared import DECLINED, GREETING, READ_SIZE, Outcome, SharedConnection

_TIMER_RESOLUTION = 0.002  # This limits how often the open calls are scanned.

type Pending = asyncio.Future[Outcome | Pending]
"""If the call is late, the result is another future, which continues to wait."""


@dataclass(slots=True)
class _Call:
    future: Pending
    wake_at: float
    deadline: float


class AsyncSharedConnection(SharedConnection[_Call], asyncio.BufferedProtocol):
    def __init__(self, address: Address, tls: ssl.SSLContext | None) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._buffer = memoryview(bytearray(READ_SIZE))
        self._unsent: list[bytes] = []  # The frames of the most recent calls.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._greeting = b""
        self._has_greeting = asyncio.Event()
        # The connection outlives the call that has caused it, so it must not keep that call's context variables.
        self.opening = self._loop.create_task(self._open(address, tls), context=contextvars.Context())

    def start(self, request: Request) -> Pending | None:
        """Start a call, or return None if it needs an ordinary connection. Cancelling the future leaves the call open."""
        deadline = time.monotonic() + request.limit
        call = _Call(self._loop.create_future(), min(request.late_at, deadline), deadline)
        if not (frame := self._add_call(request, call)):
            return None
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent.append(frame)
        if call.wake_at < self._timer_at:
            self._set_timer(call.wake_at)
        return call.future

    def retire(self) -> None:
        self._stop_calls()
        self._recall_unsent()
        if not self._calls:
            self.close()

    def close(self, cause: object = "the connection has been closed") -> None:
        self._recall_unsent()
        self._fail_calls(cause)
        self._set_timer(math.inf)
        if not self._has_greeting.is_set():
            self.opening.cancel()
        if transport := self._transport:
            self._transport = None
            transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(GREETING)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        data = self._buffer[:nbytes].tobytes()
        if not self._has_greeting.is_set():
            received = self._greeting + data
            self._greeting, data = received[: len(GREETING)], received[len(GREETING) :]
            if self._greeting != GREETING and GREETING.startswith(self._greeting):
                return
            self._end_greeting(self._greeting)
        try:
            self._receive(data if self._greeting == GREETING else b"")
        except ValueError as cause:
            self._recall_unsent()
            self._fail_calls(cause)
        if not self.is_open:
            self._recall_unsent()
            self._loop.call_soon(self.retire)  # uvloop logs an error if a TLS connection is aborted in this callback.

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._end_greeting(self._greeting)
        self.close(exc or "the node has closed the connection")

    async def _open(self, address: Address, tls: ssl.SSLContext | None) -> None:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                await self._loop.create_connection(lambda: self, address.host, address.port, ssl=tls)
                await self._has_greeting.wait()
        except OSError:
            pass  # Calls use ordinary connections, which report the problem.
        finally:
            if not self._has_greeting.is_set():
                self._end_greeting(None)
                self.close()

    def _end_greeting(self, reply: bytes | None) -> None:
        if not self._has_greeting.is_set():
            self._has_greeting.set()
            self._note_greeting(reply)

    def _finish(self, call: _Call, outcome: Outcome | Pending) -> None:
        if not call.future.done():
            call.future.set_result(outcome)

    def _flush(self) -> None:
        if self._unsent and self._transport and not self._transport.is_closing():
            frames, self._unsent = self._unsent, []
            self._transport.write(b"".join(frames))

    def _recall_unsent(self) -> None:
        """Move the calls that have not been written to ordinary connections, so that their outcome is not in doubt."""
        for number in range(self._last_number, self._last_number - len(self._unsent), -1):
            if call := self._calls.pop(number, None):
                self._finish(call, DECLINED)
        self._unsent.clear()

    def _set_timer(self, wake_at: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer, self._timer_at = None, wake_at
        if wake_at < math.inf:
            self._timer = self._loop.call_later(wake_at - time.monotonic() + _TIMER_RESOLUTION, self._wake_calls)

    def _wake_calls(self) -> None:
        """Notify the calls that are late, and fail those that have timed out."""
        now = time.monotonic()
        for number, call in [(number, call) for number, call in self._calls.items() if call.wake_at <= now]:
            if call.deadline <= now:
                self._finish(self._calls.pop(number), NetworkError("timed out"))
                self._stop_calls()
            else:
                successor: Pending = self._loop.create_future()
                self._finish(call, successor)
                call.future, call.wake_at = successor, call.deadline
        self._set_timer(min((call.wake_at for call in self._calls.values()), default=math.inf))
        if not self.is_open:
            self.retire()
