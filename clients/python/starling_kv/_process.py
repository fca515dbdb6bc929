"""A forked process inherits its parent's sockets and locks, but must use neither."""

import os
import threading

Process = tuple[int, int]

_forks = 0


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


def identify_process() -> Process:
    """Return a value that differs after a fork. Some servers fork without running Python's hooks, and process IDs are reused."""
    return os.getpid(), _forks


class ProcessLock:
    """A lock that is free in a forked process, where the thread that held it does not exist."""

    def __init__(self) -> None:
        self._locks: dict[Process, threading.Lock] = {}

    def __enter__(self) -> None:
        self._locks.setdefault(identify_process(), threading.Lock()).acquire()

    def __exit__(self, *_: object) -> None:
        self._locks[identify_process()].release()
