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
_REUSE_TIME = 1  # For this long, an estimate is not computed again, and a repeated Date is ignored.
_REFUSAL_MARGIN = 30  # Offsets this close to a refused one count as refused too.
_VARIANTS = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))  # Sets the two variant bits in a random digit.


def _read_local_time() -> float:
    return time.time_ns() / 1e9


class _Sample(NamedTuple):
    """How many seconds an endpoint's clock is ahead of the local one, and when that was measured."""

    offset: float
    local: float
    uptime: float
    date: str

    def is_current(self) -> bool:
        """Report whether the sample is recent, and the local clock has not been set since."""
        age = time.monotonic() - self.uptime
        return age <= _SAMPLE_LIFETIME and abs(_read_local_time() - self.local - age) <= _TOLERATED_JUMP


class _Estimate(NamedTuple):
    offsets: dict[str, float]
    """Those of the current samples, by endpoint."""
    offset: float
    local: float
    version: object


class Clock:
    """Estimates the cluster's time for write IDs, by the rule in docs/retries.md.

    It keeps a sample for each endpoint, and applies the smallest offset. It therefore leaves the local time unchanged as long as any
    endpoint agrees with it.
    """

    def __init__(self) -> None:
        self._samples: dict[str, _Sample] = {}
        self._refused = float("inf")  # The offset in the write ID that was refused last.
        self._version = object()  # This is replaced after each change of the fields above.
        self._estimate = _Estimate({}, 0, 0, None)

    def _estimate_offset(self, local: float) -> _Estimate:
        estimate, version = self._estimate, self._version
        if estimate.version is not version or not 0 <= local - estimate.local < _REUSE_TIME:
            # Other threads may add samples, so this iterates over a copy.
            offsets = {url: sample.offset for url, sample in self._samples.copy().items() if sample.is_current()}
            offset = min((o for o in offsets.values() if abs(o - self._refused) >= _REFUSAL_MARGIN), key=abs, default=0)
            self._estimate = estimate = _Estimate(offsets, offset, local, version)
        return estimate

    def needs_sample(self, url: str | None) -> bool:
        """Report whether there is no current sample, or the only one comes from another endpoint and contradicts the local clock.

        With None, report whether that is true for any endpoint.
        """
        offsets, offset, _, _ = self._estimate_offset(_read_local_time())
        return not offsets or (offset != 0 and len(offsets) == 1 and url not in offsets)

    def observe(self, url: str, date: str, round_trip: float) -> None:
        """Record the Date header of a response that has just arrived. A missing header confirms the current estimate."""
        local, last = _read_local_time(), self._samples.get(url)
        if (last and last.date == date and 0 <= local - last.local < _REUSE_TIME) or round_trip > _MAX_ROUND_TRIP:
            return
        estimate = self._estimate_offset(local)
        offset = estimate.offsets.get(url, 0)
        try:
            lowest = parsedate_to_datetime(date).timestamp() - local
        except ValueError:
            offset = estimate.offset
        else:
            highest = lowest + _DATE_RESOLUTION + round_trip
            if not lowest <= offset <= highest:
                # Err toward the future, because a retry may spare data that is newer than its ID.
                offset = 0 if lowest < _TOLERATED_SKEW and highest > -_TOLERATED_SKEW else highest
        self._samples[url] = _Sample(offset, local, time.monotonic(), date)
        self._version = object()

    def note_refusal(self, write_id: str) -> None:
        """Ignore the endpoints that report this ID's time, until the next refusal. A wrong Date would otherwise fail every write."""
        self._refused = uuid.UUID(write_id).time / 1000 - _read_local_time()
        self._version = object()

    def create_write_id(self) -> str:
        """Return a UUIDv7. Its random bits come from the kernel, so forked processes do not repeat them."""
        local = _read_local_time()
        # uuid.uuid7 knows only the local time, and uuid.UUID is slow.
        stamp, noise = f"{int((local + self._estimate_offset(local).offset) * 1000):012x}", os.urandom(10).hex()
        return f"{stamp[:8]}-{stamp[8:]}-7{noise[:3]}-{_VARIANTS[noise[3]]}{noise[4:7]}-{noise[7:19]}"
