"""Client for Starling, a replicated key-value store. Client and AsyncClient have the same methods."""

from ._batch import Check, Delete, Get, Patch, Put, Result
from ._client import AsyncBucket, AsyncClient, AsyncSession, Bucket, Client, DerivedToken, Session
from ._datatypes import Changed
from ._errors import Outcome, StarlingError
from ._indexes import IndexInfo
from ._options import Quorum
from ._paging import Page
from ._properties import BucketInfo, Properties
from ._values import Deleted, Entry, Event, Patched, Sibling, Value, Written

__all__ = [
    "AsyncBucket", "AsyncClient", "AsyncSession", "Bucket", "BucketInfo", "Changed", "Check", "Client", "Delete", "Deleted", "DerivedToken",
    "Entry", "Event", "Get", "IndexInfo", "Outcome", "Page", "Patch", "Patched", "Properties", "Put", "Quorum", "Result", "Session",
    "Sibling", "StarlingError", "Value", "Written",
]
