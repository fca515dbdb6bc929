import os
import time
import uuid
from email.utils import parsedate_to_datetime
from typing import NamedTuple

_WRITE_ID_LIFETIME = 120
_DATE_RESOLUTION = 1


class Offset(NamedTuple):
    """The bounds on how many seconds a node's clock is ahead of the local one."""

    lowest: float
    highest: float


def read_local_time() -> float:
    return time.time_ns() / 1e9


def measure_offset(date: str, sent: float) -> Offset | None:
    """Evaluate the Date header of a response that has just arrived, for a request that was sent at the given local time."""
    try:
        remote = parsedate_to_datetime(date).timestamp()
    except ValueError:
        return None
    return Offset(remote - read_local_time(), remote + _DATE_RESOLUTION - sent)


class Clock:
    """Supplies the time in write IDs.

    It corrects a fast local clock, but only after the cluster has refused an ID: a Date header may also come from the one node or
    proxy whose clock is wrong. The correction errs toward the future, because an overwrite spares data that is newer than its ID.
    """

    def __init__(self) -> None:
        # The offset, and the local time at which the monotonic clock was zero. Threads replace both together.
        self._correction: tuple[Offset, float] | None = None

    def note_refusal(self, write_id: str, outcome: str | None, seen: Offset | None) -> None:
        """Handle the error write_id_expired. With an unknown outcome, the cause is a fast clock only if that is far off."""
        if seen is None:
            return
        lead = (uuid.UUID(write_id).int >> 80) / 1000 - read_local_time() - seen.highest
        if lead > (0 if outcome == "not_applied" else _WRITE_ID_LIFETIME - 2 * _DATE_RESOLUTION):
            self._correction = seen, read_local_time() - time.monotonic()
        elif lead < -_WRITE_ID_LIFETIME:
            self._correction = None

    def refine(self, seen: Offset | None) -> None:
        """Narrow the correction with another response, or reduce it if the local clock has become more accurate."""
        if seen and (correction := self._correction):
            offset, origin = correction
            if offset.highest < seen.lowest:
                self._correction = seen, origin
            elif offset.lowest <= seen.highest < offset.highest:
                self._correction = Offset(offset.lowest, seen.highest), origin

    def create_write_id(self) -> str:
        """Return a UUIDv7. Its random bits come from the kernel, so forked processes do not repeat them."""
        now = read_local_time()
        # The correction is void once the local clock has been set.
        if (correction := self._correction) and abs(now - time.monotonic() - correction[1]) < _DATE_RESOLUTION:
            now += min(0, correction[0].highest)
        raw = bytearray(int(now * 1000).to_bytes(6) + os.urandom(10))
        raw[6] = raw[6] & 0x0F | 0x70
        raw[8] = raw[8] & 0x3F | 0x80
        return str(uuid.UUID(bytes=bytes(raw)))
