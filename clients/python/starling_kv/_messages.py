"""HTTP messages, in the form that all kinds of connections accept and return."""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from ._address import Address

CONNECT_TIMEOUT = 3
MAX_SMALL_BODY = 32 * 1024
_CHUNK_SIZE = 64 * 1024

Headers = dict[str, str]
"""Bytes that are not valid UTF-8 are surrogate escapes. In a response, the names are in lower case."""

Response = tuple[int, Headers, bytes]
"""The status, the headers and the body, which is not decompressed."""


@dataclass(slots=True, eq=False)
class Request:
    """The effect of sending a request once. Its result is a Response, or its error a NetworkError.

    If late_at passes first, the result is None, and the request stays open. Yield it again to continue waiting.
    """

    address: Address
    method: str
    target: str
    """The encoded path and query, after the path of the address."""
    headers: Headers
    body: bytes
    limit: float
    """For how many seconds the request may make no progress."""
    note_progress: Callable[[int], None] = lambda _: None
    """Receives the status when the headers arrive, and again with each further part of the body."""
    bucket: str | None = None
    """Set if the request concerns one key, so that a shared connection may carry it."""
    late_at: float = math.inf
    is_probe: bool = False
    pending: Any = None
    """The runner's handle of the open request, once it is late."""

    def split_body(self) -> Iterator[memoryview]:
        """Yield the body in parts, so that the time limit can follow the progress of an upload."""
        body = memoryview(self.body)
        return (body[start : start + _CHUNK_SIZE] for start in range(0, len(body), _CHUNK_SIZE))


class NetworkError(Exception):
    """A request has got no complete response."""

    def __init__(self, cause: object, is_sent: bool = True) -> None:
        super().__init__(cause if isinstance(cause, str) else f"{type(cause).__name__}: {cause}".removesuffix(": "))
        self.is_sent = is_sent


def collect_headers(fields: Iterable[tuple[str, str]]) -> Headers:
    """Convert the headers of a response. The values of a repeated name become a list with commas."""
    headers: Headers = {}
    for name, text in fields:
        name = name.lower()
        headers[name] = f"{headers[name]}, {text}" if name in headers else text
    return headers
