import os
import time
import uuid
from email.utils import parsedate_to_datetime
from typing import NamedTuple

_DATE_RESOLUTION = 1
_TOLERATED_SKEW = 1
_TOLERATED_JUMP = 2
_MAX_ROUND_TRIP = 10  # A slower response would agree with almost any clock.
_SAMPLE_LIFETIME = 600
_REFUSAL_MARGIN = 30  # Offsets this close to a refused one count as refused too.


def _read_local_time() -> float:
    return time.time_ns() / 1e9


class _Sample(NamedTuple):
    """How many seconds an endpoint's clock is ahead of the local one, and when that was measured."""

    offset: float
    local: float
    uptime: float

    def is_current(self) -> bool:
        """Report whether the sample is recent, and the local clock has not been set since."""
        age = time.monotonic() - self.uptime
        return age <= _SAMPLE_LIFETIME and abs(_read_local_time() - self.local - age) <= _TOLERATED_JUMP


class Clock:
    """Estimates the cluster's time for write IDs, by the rule in docs/retries.md.

    It keeps a sample for each endpoint, and applies the smallest offset. It therefore leaves the local time unchanged as long as any
    endpoint agrees with it.
    """

    def __init__(self) -> None:
        self._samples: dict[str, _Sample] = {}
        self._refused = float("inf")  # The offset in the write ID that was refused last.

    def _list_offsets(self) -> dict[str, float]:
        # Other threads may add samples, so this iterates over a copy.
        return {url: sample.offset for url, sample in self._samples.copy().items() if sample.is_current()}

    def _choose_offset(self) -> float:
        return min((o for o in self._list_offsets().values() if abs(o - self._refused) >= _REFUSAL_MARGIN), key=abs, default=0)

    def needs_sample(self, url: str) -> bool:
        """Report whether there is no current sample, or the only one comes from another endpoint and contradicts the local clock."""
        offsets = self._list_offsets()
        return not offsets or (len(offsets) == 1 and url not in offsets and self._choose_offset() != 0)

    def observe(self, url: str, date: str, round_trip: float) -> None:
        """Record the Date header of a response that has just arrived. A missing header confirms the current estimate."""
        if round_trip > _MAX_ROUND_TRIP:
            return
        local, offset = _read_local_time(), self._list_offsets().get(url, 0)
        try:
            lowest = parsedate_to_datetime(date).timestamp() - local
        except ValueError:
            offset = self._choose_offset()
        else:
            highest = lowest + _DATE_RESOLUTION + round_trip
            if not lowest <= offset <= highest:
                # Err toward the future, because a retry may spare data that is newer than its ID.
                offset = 0 if lowest < _TOLERATED_SKEW and highest > -_TOLERATED_SKEW else highest
        self._samples[url] = _Sample(offset, local, time.monotonic())

    def note_refusal(self, write_id: str) -> None:
        """Ignore the endpoints that report this ID's time, until the next refusal. A wrong Date would otherwise fail every write."""
        self._refused = uuid.UUID(write_id).time / 1000 - _read_local_time()

    def create_write_id(self) -> str:
        """Return a UUIDv7. Its random bits come from the kernel, so forked processes do not repeat them."""
        now = _read_local_time() + self._choose_offset()
        return str(uuid.UUID(bytes=int(now * 1000).to_bytes(6) + os.urandom(10), version=7))  # uuid.uuid7 knows only the local time.
