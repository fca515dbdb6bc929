"""Ordinary HTTP for Client, through urllib3."""

import ssl
import time
from collections.abc import Callable
from typing import Any

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection

from ._address import Address
from ._encoding import to_bytes, to_name
from ._messages import CONNECT_TIMEOUT, MAX_SMALL_BODY, NetworkError, Request, Response, collect_headers

_MAX_IDLE_CONNECTIONS = 256  # For each endpoint. Open requests have no limit, because watches would then starve the others.
_MAX_IDLE_TIME = 60  # A firewall may forget an idle connection without closing it.
_READ_SIZE = 1024 * 1024
_ERRORS = urllib3.exceptions.HTTPError, OSError


class _Connection(HTTPConnection):
    """Has its own time limit for connecting, reports a failure to connect as such, and expires when it is idle."""

    _last_used = 0.0

    def connect(self) -> None:
        limit: Any = self.timeout
        self.timeout = min(limit, CONNECT_TIMEOUT)
        try:
            super().connect()
        except Exception as cause:
            raise NetworkError(cause, is_sent=False) from cause
        self.timeout = limit
        self.sock.settimeout(limit)

    def getresponse(self) -> urllib3.HTTPResponse:  # type: ignore[override]
        response = super().getresponse()
        self._last_used = time.monotonic()
        return response

    @property
    def is_connected(self) -> bool:
        return time.monotonic() - self._last_used < _MAX_IDLE_TIME and super().is_connected


class _TLSConnection(_Connection, HTTPSConnection):
    pass


class SyncHTTP:
    """Sends each request exactly once, over a connection that no other request is using."""

    def __init__(self, load_tls: Callable[[], ssl.SSLContext]) -> None:
        self._load_tls = load_tls
        self._pools: dict[str, urllib3.HTTPConnectionPool] = {}

    def send(self, request: Request) -> Response:
        address = request.address
        pool = self._pools.get(address.origin) or self._pools.setdefault(address.origin, self._create_pool(address))
        target = (address.origin if address.proxy and not address.is_tls else "") + address.path + request.target
        # http.client encodes headers as Latin-1.
        headers = {name: text if text.isascii() else to_bytes(text).decode("latin-1") for name, text in request.headers.items()}
        headers["host"] = address.authority
        body: Any = request.body or None
        if len(request.body) > MAX_SMALL_BODY:
            body, headers["content-length"] = request.split_body(), str(len(request.body))
        try:
            response = pool.urlopen(
                request.method, target, body, headers, retries=False, redirect=False, assert_same_host=False, timeout=request.limit,
                preload_content=False, decode_content=False,
            )
            data = _read_body(response, request)
        except _ERRORS as cause:
            raise NetworkError(cause) from cause
        fields = ((name, text if text.isascii() else to_name(text.encode("latin-1"))) for name, text in response.headers.items())
        return response.status, collect_headers(fields), data

    def close(self) -> None:
        for pool in self._pools.copy().values():
            pool.close()

    def _create_pool(self, address: Address) -> urllib3.HTTPConnectionPool:
        settings: dict[str, Any] = {"maxsize": _MAX_IDLE_CONNECTIONS} | ({"ssl_context": self._load_tls()} if address.is_tls else {})
        if address.proxy:
            manager: urllib3.PoolManager = urllib3.ProxyManager(address.proxy, proxy_headers=address.proxy_headers, **settings)
        else:
            manager = urllib3.PoolManager(**settings)
        pool = manager.connection_from_url(address.origin)
        pool.ConnectionCls = _TLSConnection if pool.scheme == "https" else _Connection
        return pool


def _read_body(response: urllib3.BaseHTTPResponse, request: Request) -> bytes:
    chunks = []
    try:
        request.note_progress(response.status)
        while chunk := response.read1(_READ_SIZE, decode_content=False):
            request.note_progress(response.status)
            chunks.append(chunk)
    except BaseException:
        response.close()
        raise
    finally:
        response.release_conn()
    return b"".join(chunks)
