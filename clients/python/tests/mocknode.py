"""A server that speaks ordinary HTTP and the protocol of shared connections. It uses none of the client's code."""

import asyncio
import contextlib
import itertools
import ssl
import struct
import threading
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Self

GREETING = b"STARLING-MULTIPLEX/1\r\n\r\n"
TIMEOUT = 30


@dataclass
class Received:
    method: str
    target: str
    headers: dict[str, str]
    body: bytes
    connection: int
    number: int
    """That of the call on a shared connection, and otherwise 0."""
    writer: asyncio.StreamWriter

    @property
    def is_shared(self) -> bool:
        return self.number > 0

    @property
    def key(self) -> str:
        return self.target.partition("?")[0].rpartition("/")[2]


def format_response(body: bytes, headers: bytes = b"", status: int = 200) -> bytes:
    return b"HTTP/1.1 %d X\r\nX-Starling-Context: c\r\nContent-Length: %d\r\n%s\r\n%s" % (status, len(body), headers, body)


def format_frame(number: int, message: bytes) -> bytes:
    return struct.pack(">II", len(message), number) + message


class MockNode:
    """Runs in a thread of its own. Every key's value is its name, and requests for keys that begin with "held" wait for release."""

    def __init__(self, can_share: bool = True, tls: ssl.SSLContext | None = None) -> None:
        self.received: list[Received] = []
        self.open: set[int] = set()  # The numbers of the open connections.
        self.greetings = 0
        self.is_paused = False  # Holds all requests.
        self.reactions: dict[str, Callable[[Received], Awaitable[bytes]]] = {}  # By key. An empty response declines a call.
        self._can_share, self._tls = can_share, tls
        self._numbers = itertools.count()
        self._changed = threading.Condition()
        self._released = asyncio.Event()
        self._started = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))

    def __enter__(self) -> Self:
        self._thread.start()
        self._started.wait()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stopped.set)
        self._thread.join()

    def call(self, function: Callable[[], object]) -> None:
        """Call a function in the node's thread, and wait for it."""

        async def run() -> None:
            function()

        asyncio.run_coroutine_threadsafe(run(), self._loop).result()

    def release(self) -> None:
        self.call(self._released.set)

    def wait_until(self, condition: Callable[[], object]) -> None:
        with self._changed:
            assert self._changed.wait_for(condition, TIMEOUT), "the node has waited in vain"

    def find(self, key: str) -> list[Received]:
        return [request for request in self.received if request.key.startswith(key)]

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    async def _run(self) -> None:
        self._loop, self._stopped = asyncio.get_running_loop(), asyncio.Event()
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0, ssl=self._tls, backlog=2048)
        self.url = f"http{'s' if self._tls else ''}://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        self._started.set()
        await self._stopped.wait()
        server.close()
        server.abort_clients()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.open.add(connection := next(self._numbers))
        tasks: list[asyncio.Task[None]] = []

        def answer(head: bytes, body: bytes, number: int) -> Coroutine[Any, Any, None]:
            method, target, _ = head.decode(errors="surrogateescape").split(" ", 2)
            return self._answer(Received(method, target, _parse_headers(head), body, connection, number, writer))

        with contextlib.suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            while (head := await reader.readuntil(b"\r\n\r\n")) != GREETING:
                body = await reader.readexactly(int(_parse_headers(head).get("content-length", 0)))
                tasks.append(asyncio.create_task(answer(head, body, 0)))
            self.greetings += 1
            self._notify()
            writer.write(GREETING if self._can_share else format_response(b"", status=400))
            while self._can_share:
                length, number = struct.unpack(">II", await reader.readexactly(8))
                head, _, body = (await reader.readexactly(length)).partition(b"\r\n\r\n")
                assert int(_parse_headers(head).get("content-length", 0)) == len(body)
                tasks.append(asyncio.create_task(answer(head, body, number)))
        writer.close()
        self.open.remove(connection)
        self._notify()

    async def _answer(self, request: Received) -> None:
        self.received.append(request)
        self._notify()
        if self.is_paused or request.key.startswith("held"):
            await self._released.wait()
        if reaction := self.reactions.get(request.key):
            response = await reaction(request)
        else:
            response = format_response(request.key.encode()) if request.method == "GET" else format_response(b"", status=204)
        if not request.writer.is_closing():
            request.writer.write(format_frame(request.number, response) if request.is_shared else response)


def _parse_headers(head: bytes) -> dict[str, str]:
    lines = head.decode(errors="surrogateescape").split("\r\n")[1:]
    return {name.lower(): text for name, _, text in (line.partition(": ") for line in lines if line)}
