import time

_MAX_NAMES = 1024


class ExpiringSet:
    """Remembers names for a fixed time. It forgets all of them when it is full, so it suits only hints. Threads may share it."""

    def __init__(self, lifetime: float) -> None:
        self._lifetime = lifetime
        self._expiries: dict[str, float] = {}

    def add(self, name: str) -> None:
        if len(self._expiries) >= _MAX_NAMES:
            self._expiries.clear()
        self._expiries[name] = time.monotonic() + self._lifetime

    def __contains__(self, name: str) -> bool:
        expiry = self._expiries.get(name)
        return expiry is not None and time.monotonic() < expiry
