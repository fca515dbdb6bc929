import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import Any, Literal

from ._encoding import decode_bytes, format_header, parse_time, to_bytes
from ._messages import Headers
from ._transport import CONTEXT, Reply

_META = "x-starling-meta-"
_HEADER_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_MONTHS = {
    "Jan": "01", "Feb": "02", "Mar": "03", "Apr": "04", "May": "05", "Jun": "06",
    "Jul": "07", "Aug": "08", "Sep": "09", "Oct": "10", "Nov": "11", "Dec": "12",
}


@dataclass(frozen=True)
class Value:
    """Data to store, with a content type and metadata. Plain str and bytes can be stored too."""

    data: str | bytes
    content_type: str | None = None
    meta: Mapping[str, str] = field(default_factory=dict)
    content_encoding: str | None = None
    """Names the compression of data. The client neither compresses nor decompresses values."""

    @staticmethod
    def from_json(data: object, meta: Mapping[str, str] | None = None) -> Value:
        """Return a value that holds data as JSON."""
        return Value(json.dumps(data, allow_nan=False), "application/json", meta or {})


@dataclass(frozen=True)
class Sibling(Value):
    """One value of a key. A key has several after concurrent writes. The names in meta are in lower case."""

    data: bytes
    modified: datetime | None = None
    expires: datetime | None = None

    @property
    def text(self) -> str:
        return self.data.decode()

    def json(self) -> Any:
        return json.loads(self.data)


@dataclass(frozen=True)
class Entry:
    """The result of reading a key."""

    key: str
    siblings: list[Sibling]
    """Empty if the key has no value."""
    context: str | None = None
    """Pass this to a write to replace exactly these siblings."""
    etag: str | None = None


@dataclass(frozen=True, kw_only=True)
class Event(Entry):
    """An event of the change feed."""

    type: Literal["change", "reset", "synced"]
    """Only a "change" has a key. After "reset", discard the state from earlier events. "synced" means that the watcher has caught up."""
    cursor: str
    """Save this once the event has been processed. A watch that resumes from it may repeat the most recent events."""
    holds: list[str]
    """The types of the key's collections, such as "set"."""
    deleted: bool
    """Whether the key has neither a value nor a collection."""
    expired: bool


@dataclass(frozen=True)
class Written:
    """The result of a successful write."""

    context: str | None
    etag: str | None
    sibling_count: int
    """The number of values that the key has now. More than one after a put, or any after a delete, indicates a concurrent write."""
    write_id: str | None
    holds: tuple[str, ...] = ()
    """The types of the collections that a delete has left, such as "set"."""


@dataclass(frozen=True, kw_only=True)
class Patched(Written):
    """The result of a successful patch."""

    data: bytes | None
    """The patched document. If an earlier attempt was applied, it is the current document, or None if that cannot be read."""

    def json(self) -> Any:
        return None if self.data is None else json.loads(self.data)


@dataclass(frozen=True)
class Deleted:
    """The result of one request of a delete by prefix."""

    count: int
    """The number of keys that were deleted, without those that a failed attempt had deleted."""
    next: str | None
    """None on the last page. Otherwise pass it as after."""


Storable = str | bytes | Value
MergePatch = Mapping[str, Any] | str | bytes
"""The fields to change, or their JSON text. None removes a field."""


def encode_patch(patch: MergePatch) -> bytes:
    return to_bytes(json.dumps(dict(patch), allow_nan=False) if isinstance(patch, Mapping) else patch)


def expand_value(value: Storable) -> Value:
    return value if isinstance(value, Value) else Value(to_bytes(value))


def format_expiry(siblings: list[Sibling]) -> str:
    """Return when the last sibling expires, as the parameter expires."""
    times = [sibling.expires for sibling in siblings if sibling.expires]
    return max(times).isoformat() if len(times) == len(siblings) else "never"


def format_value_headers(value: Value) -> Headers:
    fields = {"content-type": value.content_type, "content-encoding": value.content_encoding}
    for name, text in value.meta.items():
        if not _HEADER_NAME.fullmatch(_META + name):
            raise ValueError(f"header {_META + name!r} has characters that HTTP cannot carry: encode them")
        fields[_META + name] = text
    return {name: format_header(name, text) for name, text in fields.items() if text is not None}


def parse_sibling(value: dict[str, Any]) -> Sibling:
    meta = dict(value.get("meta", {}))
    encoding = meta.pop("Content-Encoding", None)  # Events repeat it among the metadata.
    return Sibling(
        decode_bytes(value["data"]), value.get("content_type"), meta, value.get("content_encoding", encoding),
        parse_time(value.get("modified")), parse_time(value.get("expires")),
    )


def parse_entry(key: str, fields: dict[str, Any]) -> Entry:
    """Parse a key's state in a listing, a batch or an event."""
    return Entry(key, [parse_sibling(value) for value in fields.get("values", [])], fields.get("context"), fields.get("etag"))


def parse_read(key: str, reply: Reply) -> Entry:
    """Parse the response to a read of one key."""
    headers, siblings = reply.headers, []
    if reply.status == 300:
        siblings = [parse_sibling({**s, "data": {"base64": s.get("value") or ""}}) for s in reply.json("siblings")["siblings"]]
        if len(siblings) == 1:  # A node sends one value in this form if it has too much metadata for headers.
            siblings = [replace(siblings[0], content_type=siblings[0].content_type or "application/octet-stream")]
    elif reply.status == 200:
        meta = {}
        if _META in "".join(headers):
            meta = {name.removeprefix(_META): text for name, text in headers.items() if name.startswith(_META)}
        modified, expires = _parse_http_date(headers.get("last-modified")), parse_time(headers.get("x-starling-expires"))
        siblings = [Sibling(reply.body, headers.get("content-type"), meta, headers.get("content-encoding"), modified, expires)]
    return Entry(key, siblings, headers.get(CONTEXT), reply.etag)


def _parse_http_date(text: str | None) -> datetime | None:
    if not text:
        return None
    try:  # Nodes send "Fri, 08 Jan 2027 13:35:07 GMT", for which the general parser is ten times slower.
        return datetime.fromisoformat(f"{text[12:16]}-{_MONTHS[text[8:11]]}-{text[5:7]}T{text[17:25]}Z")
    except (KeyError, ValueError):
        return parsedate_to_datetime(text)
