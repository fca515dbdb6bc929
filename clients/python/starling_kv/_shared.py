"""The frames and the rules of shared connections, without I/O. See docs/reference/multiplex.md."""

import math
import struct
import threading
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import Enum

from ._address import Address
from ._messages import NetworkError, Request, Response, collect_headers

GREETING = b"STARLING-MULTIPLEX/1\r\n\r\n"
READ_SIZE = 64 * 1024
_FRAME_HEADER = struct.Struct(">II")  # The length of the message, and the number of the call.
_MAX_MESSAGE = 65536
_MAX_NUMBER = 2**32 - 1
_MAX_OPEN_CALLS = 1024
_MAX_IDLE_TIME = 60
_DELAY_AFTER_REFUSAL = 60
_DELAY_AFTER_FAILURE = 1
_LARGE_RESPONSE = 60 * 1024
_READS_AFTER_LARGE = 16
_MAX_LARGE_BUCKETS = 1024


class Declined(Enum):
    DECLINED = "Nothing was applied, and the request needs an ordinary connection."


DECLINED = Declined.DECLINED

type Outcome = Response | Declined | NetworkError


class SharedConnection[C](ABC):
    """One connection to a node, from its greeting to its end. C represents a call that waits for its response."""

    def __init__(self) -> None:
        self.is_open = False  # Whether new calls may start.
        self.replace_at = math.inf  # From this time on, calls open another connection.
        self._is_retired = False
        self._calls: dict[int, C] = {}
        self._last_number = 0
        self._partial_frame = b""

    @abstractmethod
    def retire(self) -> None:
        """Start no more calls, and close the connection when the open ones have ended."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection, and fail the open calls."""

    @abstractmethod
    def _finish(self, call: C, outcome: Outcome) -> None:
        """Pass its outcome to a call that has been removed from the open ones."""

    def _note_greeting(self, reply: bytes | None) -> None:
        """Record the node's reply to the greeting, or None if the node was unreachable."""
        if self._is_retired:
            return
        self.is_open = reply == GREETING
        delay = _MAX_IDLE_TIME if self.is_open else _DELAY_AFTER_FAILURE if reply is None else _DELAY_AFTER_REFUSAL
        self._is_retired, self.replace_at = not self.is_open, time.monotonic() + delay

    def _stop_calls(self) -> None:
        if not self._is_retired:
            self._is_retired, self.is_open, self.replace_at = True, False, 0

    def _add_call(self, request: Request, call: C) -> bytes | None:
        """Number a call, and return its frame. Return None if the request needs an ordinary connection."""
        if self._last_number == _MAX_NUMBER:
            self.replace_at = 0
            return None
        message = _format_request(request)
        if not self.is_open or len(message) > _MAX_MESSAGE or len(self._calls) >= _MAX_OPEN_CALLS:
            return None
        self._last_number = number = self._last_number + 1
        self._calls[number] = call
        return _FRAME_HEADER.pack(len(message), number) + message

    def _receive(self, data: bytes) -> None:
        """Finish the calls whose responses are now complete. After a ValueError, the connection must be closed."""
        data, start = self._partial_frame + data, 0
        while (message_start := start + _FRAME_HEADER.size) <= len(data):
            length, number = _FRAME_HEADER.unpack_from(data, start)
            if length > _MAX_MESSAGE or number > self._last_number:
                raise ValueError("the node has sent an invalid frame")
            if message_start + length > len(data):
                break
            start = message_start + length
            if not number:
                self._stop_calls()
            elif number in self._calls:
                outcome = _parse_response(data[message_start:start]) if length else DECLINED
                self._finish(self._calls.pop(number), outcome)
        self._partial_frame = data[start:]
        if self.is_open:
            self.replace_at = time.monotonic() + _MAX_IDLE_TIME

    def _fail_calls(self, cause: object) -> None:
        self._stop_calls()
        while self._calls:
            self._finish(self._calls.popitem()[1], NetworkError(cause))


class Sharing[S: SharedConnection]:  # type: ignore[type-arg]
    """Holds the shared connections of one process or event loop, and decides which requests use them."""

    def __init__(self, connect: Callable[[Address], S]) -> None:
        """connect must return immediately, with a connection that opens in the background."""
        self._connect = connect
        self._current: dict[str, S] = {}
        self._all: weakref.WeakSet[S] = weakref.WeakSet()  # Retired connections may still have open calls.
        self._ordinary_reads: dict[str, int] = {}  # How many of each bucket's next reads use ordinary connections.
        self._lock = threading.Lock()
        self._is_closed = False

    def choose(self, request: Request) -> S | None:
        """Return the connection for a request, or None if it needs an ordinary one."""
        address, bucket = request.address, request.bucket
        if bucket is None or not address.may_share:
            return None
        if self._ordinary_reads and request.method == "GET" and (left := self._ordinary_reads.pop(bucket, 0)):
            if left > 1:
                self._ordinary_reads[bucket] = left - 1
            return None
        connection = self._current.get(address.origin)
        if connection is not None and time.monotonic() < connection.replace_at:
            return connection if connection.is_open else None
        with self._lock:
            if not self._is_closed and self._current.get(address.origin) is connection:
                self._current[address.origin] = successor = self._connect(address)
                self._all.add(successor)
        if connection is not None:
            connection.retire()
        return None

    def note_outcome(self, request: Request, outcome: Response | Declined) -> None:
        """Spare a bucket with large values the round trip of a declined call."""
        if (outcome is DECLINED or len(outcome[2]) > _LARGE_RESPONSE) and request.bucket and request.method == "GET":
            if len(self._ordinary_reads) >= _MAX_LARGE_BUCKETS:
                self._ordinary_reads.clear()
            self._ordinary_reads[request.bucket] = _READS_AFTER_LARGE

    def note_failure(self, request: Request) -> None:
        """Record that a request has failed on an ordinary connection."""
        if request.is_probe and (connection := self._current.get(request.address.origin)):
            connection.retire()

    def close(self) -> list[S]:
        """Close all connections, and return them."""
        with self._lock:
            self._is_closed, connections = True, list(self._all)
        for connection in connections:
            connection.close()
        return connections


def _format_request(request: Request) -> bytes:
    head = f"{request.method} {request.target} HTTP/1.1\r\nhost: {request.address.authority}\r\n"
    for name, text in request.headers.items():
        head += f"{name}: {text}\r\n"
    head += "\r\n" if request.method == "GET" else f"content-length: {len(request.body)}\r\n\r\n"
    return head.encode("utf-8", "surrogateescape") + request.body


def _parse_response(message: bytes) -> Response:
    head, separator, body = message.partition(b"\r\n\r\n")
    if not (separator and head.startswith(b"HTTP/1.")):
        raise ValueError("the node has sent a frame without a response")
    status, *lines = head.decode("utf-8", "surrogateescape").split("\r\n")
    headers = {}
    for line in lines:
        name, _, text = line.partition(":")
        headers[name.lower()] = text.strip(" \t")
    if len(headers) < len(lines):
        headers = collect_headers((name, text.strip(" \t")) for name, _, text in (line.partition(":") for line in lines))
    return int(status[9:12]), headers, body
