"""A shared connection for threads or greenlets.

It has no thread of its own once it is open. One of the waiting callers is the reader: it receives the responses for all, and passes that
role on when it leaves. A lone caller therefore never switches threads. The socket does not block, and is used only under the lock, because
TLS does not allow a concurrent read and write.
"""

import contextlib
import os
import socket
import ssl
import threading
import time
from dataclasses import dataclass

lazy from urllib3.util import wait_for_read

from ._address import Address
from ._messages import CONNECT_TIMEOUT, NetworkError, Request
from ._shared import GREETING, READ_SIZE, Outcome, SharedConnection

_FLUSH_INTERVAL = 0.002  # How often a frame is continued while the socket's buffer is full.
_MAX_FORK_DELAY = 1
_FRESH_TIME = 0.002  # This soon after a response, a check whether the node has closed the connection is not worth its system call.
_WOULD_BLOCK = BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError

_openers: set[threading.Thread] = set()


def _await_openers() -> None:
    """Delay a fork, because the child would inherit any lock that a thread holds in the resolver or in OpenSSL."""
    deadline = time.monotonic() + _MAX_FORK_DELAY
    for thread in _openers.copy():
        with contextlib.suppress(RuntimeError):  # It has not started yet.
            thread.join(max(0, deadline - time.monotonic()))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_await_openers, after_in_child=_openers.clear)


@dataclass(slots=True, eq=False)
class SharedCall:
    connection: SyncSharedConnection
    deadline: float
    outcome: Outcome | None = None
    wakeup: threading.Condition | None = None
    """Set while the caller waits for the reader."""
    is_abandoned: bool = False


class SyncSharedConnection(SharedConnection[SharedCall]):
    def __init__(self, address: Address, tls: ssl.SSLContext | None) -> None:
        super().__init__()
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._reader: SharedCall | None = None
        self._fresh_until = 0.0
        self._unsent = b""  # The rest of a frame that did not fit into the socket's buffer.
        thread = threading.Thread(target=self._open, args=[address, tls], name="starling_kv", daemon=True)
        _openers.add(thread)
        try:
            thread.start()
        except RuntimeError:  # The process has too many threads, or is exiting.
            _openers.discard(thread)
            self._note_greeting(None)

    def start(self, request: Request) -> SharedCall | None:
        """Send a call, or return None if it needs an ordinary connection."""
        now = time.monotonic()
        call = SharedCall(self, now + request.limit)
        with self._lock:
            if not self._reader and now >= self._fresh_until:
                self._transfer(should_read=True)  # The node may have closed the connection while nobody was reading.
            if self._unsent or not (frame := self._add_call(request, call)):
                self._close_if_drained()
                return None
            self._unsent = frame
            self._transfer(should_read=False)
        return call

    def wait(self, call: SharedCall, late_at: float) -> Outcome | None:
        """Return the outcome of a call, or None if late_at passes first."""
        until = min(late_at, call.deadline)
        try:
            while call.outcome is None and self._take_turn(call, until):
                pass
        except BaseException:
            call.is_abandoned = True
            raise
        finally:
            with self._lock:
                if call.outcome is None and time.monotonic() >= call.deadline:
                    call.outcome, call.is_abandoned = NetworkError("timed out"), True
                    self._stop_calls()
                self._leave(call)
        return call.outcome

    def retire(self) -> None:
        with self._lock:
            self._stop_calls()
            self._close_if_drained()

    def close(self) -> None:
        with self._lock:
            self._disconnect("the connection has been closed")

    def _open(self, address: Address, tls: ssl.SSLContext | None) -> None:
        connection, reply = None, None
        try:
            with contextlib.suppress(OSError):  # Calls use ordinary connections, which report the problem.
                connection = socket.create_connection((address.host, address.port), CONNECT_TIMEOUT)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
                if tls:
                    connection = tls.wrap_socket(connection, server_hostname=address.host)
                reply = _exchange_greetings(connection)
                connection.setblocking(False)
        finally:
            with self._lock:
                self._socket = connection
                self._note_greeting(reply)
                self._close_if_drained()
            _openers.discard(threading.current_thread())

    def _take_turn(self, call: SharedCall, until: float) -> bool:
        """Wait for one event, as the reader if there is no other. Report whether any time is left."""
        with self._lock:
            timeout = max(0, until - time.monotonic())
            if self._unsent:
                self._transfer(should_read=False)
            pause = min(timeout, _FLUSH_INTERVAL) if self._unsent else timeout
            if call.outcome is not None or not (connection := self._socket):
                return False
            if self._reader and self._reader is not call:
                call.wakeup = threading.Condition(self._lock)
                call.wakeup.wait(pause)
                return timeout > 0
            self._reader = call
        if wait_for_read(connection, pause):
            with self._lock:
                self._transfer(should_read=True)
        return timeout > 0

    def _leave(self, call: SharedCall) -> None:
        call.wakeup = None
        if self._reader is call:
            self._reader = None
        if not self._reader:
            for other in self._calls.values():
                if other.wakeup:
                    other.wakeup.notify()
                    break
        self._close_if_drained()

    def _transfer(self, should_read: bool) -> None:
        """Read or write as much as is possible without waiting."""
        if not self._socket or not (self.is_open or self._calls):
            return
        try:
            if not should_read:
                while self._unsent:
                    self._unsent = self._unsent[self._socket.send(self._unsent) :]
            elif data := self._socket.recv(READ_SIZE):
                self._receive(data)
                self._fresh_until = time.monotonic() + _FRESH_TIME
            else:
                self._disconnect("the node has closed the connection")
        except _WOULD_BLOCK:
            pass
        except (OSError, ValueError) as cause:
            self._disconnect(cause)
        except BaseException as cause:  # After an interrupt, it is unknown where the next frame begins.
            self._disconnect(cause)
            raise

    def _finish(self, call: SharedCall, outcome: Outcome) -> None:
        call.outcome = call.outcome or outcome
        if call.wakeup:
            call.wakeup.notify()

    def _close_if_drained(self) -> None:
        if self._is_retired and all(call.is_abandoned for call in self._calls.values()):
            self._disconnect("the connection has been closed")

    def _disconnect(self, cause: object) -> None:
        self._fail_calls(cause)
        if self._socket and self._reader:  # Closing the socket would not wake the reader, which therefore closes it when it leaves.
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
        elif self._socket:
            self._socket.close()
            self._socket = None


def _exchange_greetings(connection: socket.socket) -> bytes:
    reply = b""
    with contextlib.suppress(ConnectionError):  # Some proxies refuse by resetting the connection.
        connection.sendall(GREETING)
        while reply != GREETING and GREETING.startswith(reply) and (data := connection.recv(len(GREETING) - len(reply))):
            reply += data
    return reply
