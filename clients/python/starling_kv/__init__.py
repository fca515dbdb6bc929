"""Client for Starling, a replicated key-value store. Client and AsyncClient have the same methods."""

from ._batch import Check, Delete, Get, Put, Result
from ._client import AsyncBucket, AsyncClient, AsyncSession, Bucket, Client, DerivedToken, Session
from ._datatypes import Changed
from ._errors import Outcome, StarlingError
from ._options import Quorum
from ._properties import BucketInfo, Properties
from ._values import Entry, Event, Sibling, Value, Written

__all__ = [
    "AsyncBucket", "AsyncClient", "AsyncSession", "Bucket", "BucketInfo", "Changed", "Check", "Client", "Delete", "DerivedToken",
    "Entry", "Event", "Get", "Outcome", "Properties", "Put", "Quorum", "Result", "Session", "Sibling", "StarlingError", "Value", "Written",
]
