"""Ordinary HTTP for AsyncClient, through aiohttp."""

import asyncio
import contextlib
import re
import ssl
import weakref
from collections.abc import AsyncIterator, Callable

import aiohttp
from yarl import URL

from ._messages import CONNECT_TIMEOUT, MAX_SMALL_BODY, NetworkError, Request, Response, collect_headers
lazy from ._http_sync import SyncHTTP

_MAX_IDLE_TIME = 5
_MAX_HEADERS = 8192  # A value may have 8 KiB of metadata.
_MAX_HEADER_SIZE = 64 * 1024
_READ_SIZE = 1024 * 1024
_CONNECT_ERRORS = aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, aiohttp.ClientHttpProxyError
_ERRORS = aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError
_SURROGATE = re.compile("[\udc80-\udcff]")


class _Connector(aiohttp.TCPConnector):
    def abort(self) -> None:
        """Unlike close, this starts no task, which a loop that is shutting down would destroy with an error message."""
        self._close(abort_ssl=True)

    def __del__(self, _warnings: object = None) -> None:
        """Leave the sockets to the garbage collector. Closing them in a forked process would remove them from its parent's loop."""


async def _forbid_resending(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Hide a broken connection from aiohttp, which would repeat a PUT or DELETE with the same attempt number."""
    try:
        return await send(request)
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as cause:
        raise NetworkError(cause, is_sent=not isinstance(cause, _CONNECT_ERRORS)) from cause


class AsyncHTTP:
    """Sends each request exactly once, over a connection that no other request is using. It belongs to the running loop."""

    def __init__(self, load_tls: Callable[[], ssl.SSLContext]) -> None:
        self._load_tls = load_tls
        # Watches hold their connections, so a limit on connections would let them starve other requests.
        self._connector = _Connector(limit=0, keepalive_timeout=_MAX_IDLE_TIME, use_dns_cache=False)
        self._session = aiohttp.ClientSession(
            connector=self._connector, timeout=aiohttp.ClientTimeout(connect=CONNECT_TIMEOUT), middlewares=[_forbid_resending],
            cookie_jar=aiohttp.DummyCookieJar(), auto_decompress=False, skip_auto_headers=["accept-encoding", "content-type"],
            max_headers=_MAX_HEADERS, max_field_size=_MAX_HEADER_SIZE, read_bufsize=_READ_SIZE,
        )
        weakref.finalize(self, self._session.detach)  # A session that is still attached logs an error when the program ends.

    async def send(self, request: Request) -> Response:
        if any(not text.isascii() and _SURROGATE.search(text) for text in request.headers.values()):
            return await asyncio.to_thread(self._send_binary_headers, request)
        try:
            async with asyncio.timeout(request.limit) as timeout:
                return await self._exchange(request, timeout)
        except _ERRORS as cause:
            raise NetworkError(cause, is_sent=not isinstance(cause, _CONNECT_ERRORS)) from cause

    def close(self) -> None:
        self._connector.abort()

    async def _exchange(self, request: Request, timeout: asyncio.Timeout) -> Response:
        def extend_timeout() -> None:
            with contextlib.suppress(RuntimeError):  # The request has just ended.
                timeout.reschedule(asyncio.get_running_loop().time() + request.limit)

        async def upload() -> AsyncIterator[memoryview]:
            for chunk in request.split_body():
                yield chunk
                extend_timeout()

        address, is_large = request.address, len(request.body) > MAX_SMALL_BODY
        headers = request.headers | ({} if address.is_tls else address.proxy_headers)  # aiohttp uses proxy_headers only for a tunnel.
        if is_large:
            headers["content-length"] = str(len(request.body))
        async with self._session.request(
            request.method, URL(address.origin + address.path + request.target, encoded=True), headers=headers,
            data=upload() if is_large else request.body or None, allow_redirects=False,
            proxy=address.proxy, proxy_headers=dict(address.proxy_headers), ssl=self._load_tls() if address.is_tls else True,
        ) as response:
            chunks = []
            while True:
                request.note_progress(response.status)
                if not response.content.is_eof():
                    extend_timeout()
                chunks.append(await response.content.readany())
                if response.content.at_eof():
                    break
            return response.status, collect_headers(response.headers.items()), b"".join(chunks)

    def _send_binary_headers(self, request: Request) -> Response:
        """Send metadata that is not valid UTF-8. aiohttp would drop those bytes."""
        with contextlib.closing(SyncHTTP(self._load_tls)) as http:
            return http.send(request)
