from dataclasses import dataclass
from typing import Any

from ._batch import Get, run_batch
from ._encoding import decode_name, format_path
from ._errors import StarlingError
from ._options import BatchOptions
from ._runners import Emit, Items, Steps
from ._transport import Call, Transport, back_off, log
from ._values import Entry, Event, parse_entry, parse_read

_POLL_TIMEOUT = 30
_FIRST_POLL_TIMEOUT = 5  # A new watcher should soon learn if the existing keys cannot be read.


@dataclass
class Watcher:
    """Follows the change feed by long polling, so that no connection stays open while the application handles an event."""

    transport: Transport
    bucket: str
    prefix: str | None
    cursor: str
    from_now: bool
    is_synced: bool = False

    def run(self) -> Items[Event]:
        failures = 0
        while True:
            try:
                events = yield from self._poll()
            except StarlingError as error:
                if not error.retryable:
                    raise
                log.warning("the watch will retry after %s", error)
                failures += error.attempts
                yield back_off(failures)
                continue
            failures = 0
            for event in events:
                if event.type != "change":
                    self.is_synced = event.type == "synced"
                yield Emit([event])

    def _poll(self) -> Steps[list[Event]]:
        page = yield from self.transport.fetch_json(Call("GET", format_path("watch", self.bucket), {
            "prefix": self.prefix, "since": self.cursor or None, "from": "now" if self.from_now and not self.cursor else None,
            "wait": _POLL_TIMEOUT if self.cursor else _FIRST_POLL_TIMEOUT,
            "synced": None if self.is_synced else True,  # A poll with this parameter does not wait for changes.
        }), "events", "cursor")
        if page.get("unreadable_partitions"):
            log.warning("events of bucket %s may be delayed, because some partitions cannot be read: run starling doctor", self.bucket)
        known = [fields for fields in page["events"] if fields.keys() & {"key", "reset", "synced"}]
        reads: dict[str, Entry] = {}
        events = []
        for fields in known:
            # Resuming from the page's cursor would skip the rest of the page.
            events.append((yield from self._parse_event(fields, page["cursor"] if fields is known[-1] else self.cursor, reads)))
        self.cursor = page["cursor"]
        return events

    def _parse_event(self, fields: dict[str, Any], cursor: str, reads: dict[str, Entry]) -> Steps[Event]:
        """Read the values that are too large for an event. A read is newer than the page, so it replaces the key's later events."""
        key, holds = decode_name(fields.get("key", "")), fields.get("holds", [])
        if key not in reads and any("data" not in value for value in fields.get("values", [])):
            reads[key] = yield from self._read(key, fields.get("context"))
        entry = reads.get(key) or parse_entry(key, fields)
        deleted = bool(key) and not entry.siblings and not holds
        return Event(
            **vars(entry), type="change" if key else "reset" if fields.get("reset") else "synced",
            cursor=cursor, holds=holds, deleted=deleted, expired=deleted and fields.get("expired", False),
        )

    def _read(self, key: str, context: str | None, monotonic: bool = True) -> Steps[Entry]:
        try:
            return (yield from self._read_any_key(key, context, {"r": "quorum", "monotonic": True} if monotonic else {}))
        except StarlingError as error:
            if error.code != "stale" or not monotonic:
                raise
        # The key may have been written with too few replicas for a monotonic read.
        return (yield from self._read(key, context, monotonic=False))

    def _read_any_key(self, key: str, context: str | None, options: BatchOptions) -> Steps[Entry]:
        """Read a key, in a batch if its name does not survive in a URL, or its attributes make the response unreadable."""
        try:
            return parse_read(key, (yield from self.transport.fetch_key(self.bucket, key, {**options, "context": context})))
        except StarlingError as error:
            if error.code not in ("bad_request", "bad_response", "unreachable"):
                raise
        [result] = yield from run_batch(self.transport, [Get(self.bucket, key, context=context)], options)
        if result.error:
            raise result.error
        return Entry(key, result.siblings, result.context, result.etag)
