"""Keeps connections with the process and the event loop that opened them. Two users of one socket read each other's responses."""

import asyncio
import ssl
from collections.abc import AsyncGenerator, Callable
from typing import NamedTuple

import httpx

from ._pool import is_loopback
from ._process import Process, ProcessLock, identify_process

_Transport = httpx.BaseTransport | httpx.AsyncBaseTransport
CustomTransport = _Transport | Callable[[], _Transport] | None

# Watches hold their connections, so a limit on connections would let them starve other requests.
_LIMITS = httpx.Limits(max_connections=None, max_keepalive_connections=64)


class _Owner(NamedTuple):
    process: Process
    loop: asyncio.AbstractEventLoop | None
    is_direct: bool
    """Ignores HTTP_PROXY. Requests to this machine carry their token unencrypted, which a proxy must not see."""


class Connections[H: httpx.Client | httpx.AsyncClient]:
    """Holds an httpx client for each owner. Inherited ones are never closed, because that could disturb the parent process."""

    def __init__(self, create: Callable[..., H], tls: ssl.SSLContext | None, transport: CustomTransport) -> None:
        self._create = create
        self._tls = tls or (httpx.create_ssl_context() if transport is None else True)
        self._transport = transport
        self._has_shared_transport = transport is not None and not callable(transport)
        self._clients: dict[_Owner, H] = {}
        self._lock = ProcessLock()
        self._is_closed = False

    def get(self, url: httpx.URL, loop: asyncio.AbstractEventLoop | None = None) -> H:
        """Return the client for a request from this process and loop."""
        owner = _Owner(identify_process(), None if self._has_shared_transport else loop, not self._transport and is_loopback(url))
        with self._lock:
            if self._is_closed:
                raise RuntimeError("the client has been closed: create a new one")
            if owner not in self._clients:
                self._clients[owner] = self._open_client(owner)
            return self._clients[owner]

    def detach(self, loop: asyncio.AbstractEventLoop | None) -> list[H]:
        """Remove the clients of a loop in this process. The caller must close them."""
        with self._lock:
            return [self._clients.pop(o) for o in list(self._clients) if (o.process, o.loop) == (identify_process(), loop)]

    def refuse_requests(self) -> None:
        self._is_closed = True

    def _open_client(self, owner: _Owner) -> H:
        transport = self._transport
        if self._has_shared_transport and self._clients and not isinstance(transport, httpx.MockTransport):
            raise RuntimeError("the transport was used before this process was forked: pass a function that creates the transport")
        return self._create(
            verify=self._tls, transport=transport() if callable(transport) else transport, limits=_LIMITS, trust_env=not owner.is_direct
        )


class LoopConnections:
    """Closes the connections of each event loop when that loop shuts down."""

    def __init__(self, tls: ssl.SSLContext | None, transport: CustomTransport) -> None:
        self._connections = Connections(httpx.AsyncClient, tls, transport)
        self._closers: dict[asyncio.AbstractEventLoop, AsyncGenerator[None]] = {}

    async def get(self, url: httpx.URL) -> httpx.AsyncClient:
        loop = asyncio.get_running_loop()
        if loop not in self._closers:
            self._forget_closed_loops()
            self._closers[loop] = self._close_at_shutdown(loop)
            await anext(self._closers[loop])
        return self._connections.get(url, loop)

    async def aclose(self) -> None:
        self._connections.refuse_requests()
        if closer := self._closers.pop(asyncio.get_running_loop(), None):
            await closer.aclose()
        for client in self._connections.detach(None):
            await client.aclose()

    def _forget_closed_loops(self) -> None:
        for loop in list(self._closers):
            if loop.is_closed():
                self._connections.detach(loop)  # If the loop did not shut down properly, the garbage collector closes its sockets.
                self._closers.pop(loop, None)

    async def _close_at_shutdown(self, loop: asyncio.AbstractEventLoop) -> AsyncGenerator[None]:
        """A loop has no hook for its shutdown, but it closes all unfinished generators then."""
        try:
            yield
        finally:
            for client in self._connections.detach(loop):
                await client.aclose()
