"""Threads for the blocking requests that a caller of Client may have to leave.

ThreadPoolExecutor does not suit them: its threads delay the end of the program until an abandoned request has timed out, and it works
neither in a forked process nor after the main thread has ended.
"""

import contextlib
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context

_MAX_IDLE_TIME = 1

type _Job = Callable[[], None]


class Workers:
    """The threads of one process. There is one for each running job, so no job waits for another."""

    def __init__(self) -> None:
        self._idle: list[queue.SimpleQueue[_Job]] = []  # Whoever removes a thread's inbox from here decides what that thread does next.

    def submit[A, T](self, function: Callable[[A], T], argument: A) -> Future[T]:
        def run() -> None:
            try:
                future.set_result(context.run(function, argument))
            except Exception as error:  # noqa: BLE001 - the future raises it again
                future.set_exception(error)

        future: Future[T] = Future()
        context = copy_context()
        with contextlib.suppress(IndexError):
            self._idle.pop().put(run)
            return future
        inbox: queue.SimpleQueue[_Job] = queue.SimpleQueue()
        inbox.put(run)
        try:
            threading.Thread(target=self._serve, args=[inbox], name="starling_kv", daemon=True).start()
        except RuntimeError:  # The process has too many threads, or is exiting.
            run()
        return future

    def _serve(self, inbox: queue.SimpleQueue[_Job]) -> None:
        while True:
            try:
                inbox.get(timeout=_MAX_IDLE_TIME)()
            except queue.Empty:
                with contextlib.suppress(ValueError):  # A job is on its way.
                    self._idle.remove(inbox)
                    return
            else:
                self._idle.append(inbox)
