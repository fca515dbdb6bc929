from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

IndexType = Literal["string", "number"]


@dataclass(frozen=True)
class IndexInfo:
    """A secondary index, and the state of its build."""

    name: str
    json: str
    """The indexed field, as a JSON pointer such as "/email"."""
    type: IndexType
    per_group: bool
    unique: bool
    ready: bool
    """Whether the index covers the existing data, and serves queries."""
    progress: float
    """The part of the build that is done, from 0 to 1."""
    skipped: int
    """The number of older values that exceed the limits of an index, and are not in it."""


def parse_index(fields: dict[str, Any]) -> IndexInfo:
    return IndexInfo(
        fields["name"], fields["json"], fields["type"], fields.get("per_group", False), fields.get("unique", False),
        fields.get("ready", False), fields.get("progress", 0), fields.get("skipped", 0),
    )


def check_query(index: str, options: Mapping[str, Any]) -> None:
    """Reject the arguments that would make a query return other keys than the caller means."""
    if not index:
        raise ValueError("the name of the index must not be empty")
    if options.get("equals", "") is None:
        raise ValueError("equals is None, so the query would return every key: pass a string or a number")
    for name in ("equals", "start", "end"):
        if isinstance(options.get(name), bool):
            raise TypeError(f"{name} is a bool, but an index holds only strings or numbers")
