"""Listings, queries and ranges of collections, a page at a time."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from ._encoding import decode_name
from ._errors import Feature
from ._runners import Emit, Items, Steps
from ._transport import Call, Transport

_MAX_PAGE = 1000


@dataclass(frozen=True)
class Page[T]:
    """The response to one request for a listing, a query or a range of a collection."""

    items: list[T]
    """At most as many as the limit, and at most 1000. Any page may have fewer, or none."""
    next: str | None
    """None on the last page. Otherwise pass it as after, with the same other options, to get the next page."""


@dataclass(frozen=True)
class Listing[T]:
    """A sequence of pages."""

    transport: Transport
    path: str
    field: str
    """A field that every page has."""
    options: Mapping[str, Any]
    parse: Callable[[dict[str, Any]], Iterable[T]]
    feature: Feature | None = None

    def fetch_page(self) -> Steps[Page[T]]:
        return self._fetch(self.options.get("after"), self.options.get("limit"))

    def iterate(self) -> Items[T]:
        after, left = self.options.get("after"), self.options.get("limit")
        while left != 0:
            page = yield from self._fetch(after, left)
            yield Emit(page.items)
            if not (after := page.next):
                return
            if left is not None:
                left = max(0, left - len(page.items))

    def _fetch(self, after: str | None, limit: int | None) -> Steps[Page[T]]:
        query = {**self.options, "after": after}
        page_size = query.pop("page_size", None)
        query["limit"] = page_size if limit is None else min(limit, page_size or _MAX_PAGE)
        if query.pop("reverse", False):
            query["order"] = "desc"
        reply = yield from self.transport.send(Call("GET", self.path, query, is_listing=True, feature=self.feature))
        fields = reply.json(self.field)
        cursor = decode_name(fields.get("next", "")) or None
        if cursor and cursor == after:
            raise reply.reject("repeats the previous page")
        return Page(list(self.parse(fields)), cursor)
