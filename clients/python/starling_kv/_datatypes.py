from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Unpack

from ._encoding import Text, decode_field, decode_name, encode_field, encode_text
from ._handles import Handle, Runner, iteration, operation
from ._options import ChangeOptions, PageOptions, RequestOptions, ScoreOptions, WriteOptions
from ._paging import Listing, Page
from ._runners import Items, Steps
from ._transport import LONG_TIMEOUT, Call, Transport


@dataclass(frozen=True)
class Changed:
    """The result of a change to a collection."""

    added: int
    """The number of items that were new."""
    removed: int
    """The number of items that existed and were removed."""
    values: dict[str, float]
    """The new values of the items that were incremented."""


class _DataType[R: Runner](Handle[R]):
    def __init__(self, runner: R, transport: Transport, path: str) -> None:
        super().__init__(runner, transport)
        self._path = path

    @operation
    def delete(self, **options: Unpack[WriteOptions]) -> Steps[int]:
        """Delete the counter or the whole collection, and return the number of items that it had."""
        call = Call("DELETE", self._path, {"timeout": LONG_TIMEOUT, **options}, write="header")
        return int((yield from self._transport.fetch_json(call, "removed"))["removed"])

    def _read(self, field: str, query: Mapping[str, Any]) -> Steps[Any]:
        return (yield from self._transport.fetch_json(Call("GET", self._path, query), field))[field]

    def _write(self, body: dict[str, Any], options: ChangeOptions, *required: str) -> Steps[dict[str, Any]]:
        return self._transport.fetch_json(Call("POST", self._path, options, body, write="header"), *required)


class Counter[R: Runner](_DataType[R]):
    """A number whose concurrent increments all count. Whole numbers are returned as int, and are exact."""

    @operation
    def get(self, **options: Unpack[RequestOptions]) -> Steps[float]:
        """Return the value, or 0 if the counter does not exist."""
        return self._read("value", options)

    @operation
    def add(self, amount: float, **options: Unpack[ChangeOptions]) -> Steps[float]:
        """Return the new value. Concurrent increments may return the same value, unless the bucket is linearizable."""
        value: float = (yield from self._write({"add": amount}, options, "value"))["value"]
        return value

    @operation
    def set(self, value: float, **options: Unpack[ChangeOptions]) -> Steps[None]:
        yield from self._write({"set": value}, options, "value")


class _Collection[R: Runner](_DataType[R]):
    @operation
    def count(self, **options: Unpack[RequestOptions]) -> Steps[int]:
        return self._read("count", {**options, "count": True})

    @operation
    def remove(self, *items: str, **options: Unpack[ChangeOptions]) -> Steps[int]:
        """Remove items, and return how many of them existed."""
        return (yield from self._change({"remove": _encode_items(items)}, options)).removed

    def _change(self, body: dict[str, Any], options: ChangeOptions) -> Steps[Changed]:
        result = yield from self._write(body, options, "added", "removed")
        return Changed(result["added"], result["removed"], {decode_field(name): n for name, n in result.get("values", {}).items()})


class Set[R: Runner](_Collection[R]):
    """A set of strings. If one client adds an item while another removes it, the item stays."""

    @operation
    def add(self, *items: str, **options: Unpack[ChangeOptions]) -> Steps[int]:
        """Add items, and return how many of them were new."""
        return (yield from self._change({"add": _encode_items(items)}, options)).added

    @operation
    def change(self, *, add: Iterable[str] = (), remove: Iterable[str] = (), **options: Unpack[ChangeOptions]) -> Steps[Changed]:
        """Add and remove up to 1000 items atomically."""
        return self._change({"add": _encode_items(add), "remove": _encode_items(remove)}, options)

    @operation
    def has(self, item: str, **options: Unpack[RequestOptions]) -> Steps[bool]:
        return bool((yield from self._read("items", {**options, "item": item})))

    @iteration
    def items(self, **options: Unpack[PageOptions]) -> Items[str]:
        """Yield the items in bytewise order."""
        return self._list(options).iterate()

    @operation
    def items_page(self, **options: Unpack[PageOptions]) -> Steps[Page[str]]:
        """Return one page of items."""
        return self._list(options).fetch_page()

    def _list(self, options: PageOptions) -> Listing[str]:
        return Listing(self._transport, self._path, "items", options, lambda page: map(decode_name, page["items"]))


class _Mapping[R: Runner, V: str | float](_Collection[R]):
    """A collection whose items have values. For one item, the later write wins and all increments count."""

    @operation
    def set(self, values: Mapping[str, V], **options: Unpack[ChangeOptions]) -> Steps[int]:
        """Assign values, and return how many of the items were new."""
        return (yield from self._change({"set": _encode_values(values)}, options)).added

    @operation
    def add(self, item: str, amount: float, **options: Unpack[ChangeOptions]) -> Steps[float]:
        """Increment an item, and return its new value."""
        [value] = (yield from self._change({"add": _encode_values({item: amount})}, options)).values.values()
        return value

    @operation
    def change(
        self, *, set: Mapping[str, V] | None = None, add: Mapping[str, float] | None = None, remove: Iterable[str] = (),
        **options: Unpack[ChangeOptions],
    ) -> Steps[Changed]:
        """Assign, increment and remove up to 1000 items atomically."""
        return self._change({"set": _encode_values(set or {}), "add": _encode_values(add or {}), "remove": _encode_items(remove)}, options)


class Hash[R: Runner](_Mapping[R, str]):
    """Fields with string values."""

    @operation
    def get(self, field: str, **options: Unpack[RequestOptions]) -> Steps[str | None]:
        items = yield from self._read("items", {**options, "field": field})
        return next(map(decode_name, items.values()), None)

    @iteration
    def items(self, **options: Unpack[PageOptions]) -> Items[tuple[str, str]]:
        """Yield the fields and their values."""
        return self._list(options).iterate()

    @operation
    def items_page(self, **options: Unpack[PageOptions]) -> Steps[Page[tuple[str, str]]]:
        """Return one page of items."""
        return self._list(options).fetch_page()

    def _list(self, options: PageOptions) -> Listing[tuple[str, str]]:
        return Listing(
            self._transport, self._path, "items", options,
            lambda page: ((decode_field(field), decode_name(value)) for field, value in page["items"].items()),
        )


class SortedSet[R: Runner](_Mapping[R, float]):
    """Items with scores."""

    @operation
    def score(self, item: str, **options: Unpack[RequestOptions]) -> Steps[float | None]:
        items = yield from self._read("items", {**options, "item": item})
        return float(items[0]["score"]) if items else None

    @iteration
    def items(self, **options: Unpack[ScoreOptions]) -> Items[tuple[str, float]]:
        """Yield the items and their scores, ordered by score."""
        return self._list(options).iterate()

    @operation
    def items_page(self, **options: Unpack[ScoreOptions]) -> Steps[Page[tuple[str, float]]]:
        """Return one page of items."""
        return self._list(options).fetch_page()

    def _list(self, options: ScoreOptions) -> Listing[tuple[str, float]]:
        scores = {"by": "score", "from": options.pop("min", None), "to": options.pop("max", None)}
        return Listing(
            self._transport, self._path, "items", {**options, **scores},
            lambda page: ((decode_name(scored["item"]), float(scored["score"])) for scored in page["items"]),
        )


def _encode_items(items: Iterable[str]) -> list[Text]:
    if isinstance(items, str):
        raise TypeError(f"a string would be split into characters: write [{items!r}]")
    return [encode_text(item) for item in items]


def _encode_values(values: Mapping[str, str | float]) -> dict[str, Text | float]:
    return {encode_field(name): value if isinstance(value, int | float) else encode_text(value) for name, value in values.items()}
