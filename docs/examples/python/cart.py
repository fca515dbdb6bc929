"""Let several writers add items to one shopping cart concurrently, and check that no item is lost."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor

import starling


def read_cart(client, path):
    """Return the union of the cart's siblings, and the causal context of the read.

    A union can bring back removed items, so use a set (/set/) if your application also removes items.
    """
    values, context = client.get(path)
    return {item for value in values for item in json.loads(value)}, context


def add_to_cart(client, path, item):
    """Add an item. After an error, it is safe to call this again, because adding an item twice changes nothing."""
    items, context = read_cart(client, path)
    # The write replaces only the values that were read. A concurrent write stays, as a sibling for the next reader to merge.
    client.request("PUT", path, json.dumps(sorted(items | {item})), context)


def main():
    client = starling.connect()
    path = f"/kv/carts/example-{uuid.uuid4()}"
    want = ["bread", "eggs", "jam", "milk", "rice", "tea"]

    # Two devices write the cart without reading it, which leaves two siblings.
    for item in want[:2]:
        client.request("PUT", path, json.dumps([item]))
    with ThreadPoolExecutor() as writers:
        list(writers.map(lambda item: add_to_cart(client, path, item), want[2:]))

    items, _ = read_cart(client, path)
    assert sorted(items) == want, f"the cart has {items}, want {want}"
    print("the cart has", ", ".join(sorted(items)))


if __name__ == "__main__":
    main()
