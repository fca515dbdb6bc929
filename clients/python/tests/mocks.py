"""Replaces the network with a function, for tests of the logic above it."""

import contextlib
import inspect
import json as jsonlib
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

from starling_kv._messages import NetworkError, Request
from yarl import URL

REFUSED, LOST = NetworkError("refused", is_sent=False), NetworkError("reset")


class Sent:
    """A request as a node sees it."""

    def __init__(self, request: Request) -> None:
        self.method, self.headers, self.content, self.limit = request.method, request.headers, request.body, request.limit
        self.url = URL(request.address.url + request.target, encoded=True)
        self.node = request.address.host


class Response:
    def __init__(self, status: int, content: bytes = b"", json: object = None, headers: dict[str, str] | None = None) -> None:
        self.status, self.headers = status, headers or {}
        self.content = content if json is None else jsonlib.dumps(json).encode()

    def deliver(self, request: Request) -> tuple[int, dict[str, str], bytes]:
        request.note_progress(self.status)
        return self.status, self.headers, self.content


@contextlib.contextmanager
def mock_network(respond: Callable[[Sent], Any]) -> Iterator[None]:
    """Pass all requests to a function, which may be async for AsyncClient. No connection is opened."""

    def send(_: object, request: Request) -> object:
        return respond(Sent(request)).deliver(request)

    async def send_async(_: object, request: Request) -> object:
        response = respond(Sent(request))
        return (await response if inspect.isawaitable(response) else response).deliver(request)

    with (
        mock.patch("starling_kv._http_sync.SyncHTTP.send", send), mock.patch("starling_kv._http_async.AsyncHTTP.send", send_async),
        mock.patch("starling_kv._shared.Sharing.choose", return_value=None),
    ):
        yield
