"""Names may contain any bytes. Those that are not valid UTF-8 are strings with surrogate escapes, like file names."""

import base64
import math
import re
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any
from urllib.parse import quote, unquote

from ._options import Duration

Text = str | dict[str, str]
"""The JSON form of bytes."""

_BINARY_FIELD = "base64:"
_DURATION_PART = r"([0-9]+(?:\.[0-9]+)?)(ms|[dhms])"
# Dots are encoded too, because HTTP libraries and proxies remove the segments "." and "..".
_ESCAPES = [quote(bytes([byte]), safe="").replace(".", "%2E") for byte in range(256)]
_UNITS = {"d": 86400, "h": 3600, "m": 60, "s": 1, "ms": 0.001}


def to_bytes(data: str | bytes) -> bytes:
    if isinstance(data, str):
        return data.encode("utf-8", "surrogateescape")
    if isinstance(data, (bytes, bytearray, memoryview)):
        return bytes(data)
    raise TypeError(f"expected str or bytes, not {type(data).__name__}: convert it, or use Value.from_json for a value")


def to_name(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


def encode_text(data: str | bytes) -> Text:
    if isinstance(data, str) and data.isascii():
        return data
    raw = to_bytes(data)
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(raw).decode()}


def decode_bytes(text: Text) -> bytes:
    return text.encode() if isinstance(text, str) else base64.b64decode(text["base64"])


def decode_name(text: Text) -> str:
    return text if isinstance(text, str) else to_name(decode_bytes(text))


def encode_field(name: str) -> str:
    """Encode a name for use as the key of a JSON object."""
    text = encode_text(name)
    if isinstance(text, str) and not text.startswith(_BINARY_FIELD):
        return text
    return _BINARY_FIELD + base64.b64encode(to_bytes(name)).decode()


def decode_field(field: str) -> str:
    return decode_name({"base64": field.removeprefix(_BINARY_FIELD)}) if field.startswith(_BINARY_FIELD) else field


def format_path(*names: str) -> str:
    if not all(names):
        raise ValueError("a bucket name or key must not be empty")
    return "/".join(map(_escape, names))


def _escape(name: str) -> str:
    if isinstance(name, str) and name.isascii():
        return name if name.isalnum() else name.translate(_ESCAPES)
    return to_bytes(name).decode("latin-1").translate(_ESCAPES)


def is_fragile_path(path: str) -> bool:
    """Report whether a proxy that decodes and normalizes the path would turn it into that of another key or bucket."""
    return "%2" in path and bool(re.search(r"//|/\.\.?(/|\Z)", unquote(path)) or re.match(r"[^/]+/[^/]*%2F", path))


def format_parameter(name: str, value: Any) -> str:
    if name in ("ttl", "timeout", "wait"):
        value = format_duration(value)
    elif isinstance(value, bool):
        return f"{name}=true" if value else f"{name}=false"
    elif isinstance(value, int | float):
        value = str(value)
    return f"{name}={_escape(value)}"


def format_header(name: str, text: str) -> str:
    """Return the value of a header as it is sent."""
    if not (isinstance(text, str) and text.isprintable()):
        text = to_name(to_bytes(text))
        if re.search(r"[\x00-\x1f\x7f]", text):
            raise ValueError(f"header {name!r} has characters that HTTP cannot carry: encode them")
    return text.strip(" ")


def check_conditions(options: Mapping[str, Any]) -> None:
    """Reject the ETag of a missing key or a lost lock, which is None and would be left out of the request."""
    if "if_match" in options and not options["if_match"]:
        raise ValueError('if_match has no ETag, so the write would be unconditional: use if_none_match="*" for a missing key')


def drop_none(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def to_seconds(duration: Duration) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    try:
        return float(duration)
    except ValueError:
        return parse_duration(str(duration))


def format_duration(duration: Duration | None) -> str | None:
    return None if duration is None else f"{math.ceil(to_seconds(duration) * 1000)}ms"


def parse_duration(text: str) -> float:
    """Convert a duration such as "1h30m0s" or "30d" to seconds."""
    if not re.fullmatch(f"(?:{_DURATION_PART})+", text):
        raise ValueError(f'invalid duration {text!r}: use seconds, a timedelta, or a string such as "90s", "36h" or "30d"')
    return sum(float(count) * _UNITS[unit] for count, unit in re.findall(_DURATION_PART, text))


def parse_time(text: str | None) -> datetime | None:
    return datetime.fromisoformat(text) if text else None
