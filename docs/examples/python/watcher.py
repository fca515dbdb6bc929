"""Keep a copy of some keys in a local file.

The program checks that, after a restart, the copy receives the changes that were made while the watcher was stopped.
"""

import json
import pathlib
import tempfile
import time
import uuid
from urllib.parse import quote, urlencode

import starling

BUCKET = "example-prices"


def apply(client, copy, event, prefix):
    """Update the copy, whose keys and values are text. An event holds the key's whole state, so applying it twice is harmless."""
    if event.get("reset"):
        copy.clear()  # events for all existing keys follow
        return
    values = [value.get("data") for value in event.get("values", [])]  # several if the key has siblings, none if it was deleted
    if None in values:  # events omit values over 4 KiB
        stored, _ = client.get(f"/kv/{BUCKET}/{quote(event['key'], safe='')}")
        values = [value.decode() for value in stored]
    name = event["key"].removeprefix(prefix)
    if values:
        copy[name] = values
    else:
        copy.pop(name, None)


def follow(client, prefix, file):
    """Resume from the file, and yield the copy after each response. After an error, it is safe to call this again."""
    state = json.loads(file.read_text()) if file.exists() else {"cursor": None, "copy": {}}
    while True:
        query = {"prefix": prefix, "wait": "30s"}
        if state["cursor"]:
            query["since"] = state["cursor"]  # any node accepts the cursor
        page = json.loads(client.request("GET", f"/watch/{BUCKET}?{urlencode(query, quote_via=quote)}", timeout=40).body)
        for event in page["events"]:
            apply(client, state["copy"], event, prefix)
        # Save the cursor together with the copy, and atomically, so that the two match even if the program crashes.
        state["cursor"] = page["cursor"]
        file.with_suffix(".new").write_text(json.dumps(state))
        file.with_suffix(".new").replace(file)
        yield state["copy"]


def follow_until(client, prefix, file, want):
    deadline = time.monotonic() + 60
    for copy in follow(client, prefix, file):
        if copy == want:
            return
        if time.monotonic() > deadline:
            raise SystemExit(f"the copy is {copy}, want {want}")


def main():
    client = starling.connect()
    prefix = f"{uuid.uuid4()}/"
    shop = f"/kv/{BUCKET}/{prefix}"
    with tempfile.TemporaryDirectory() as directory:
        file = pathlib.Path(directory, "prices.json")
        client.request("PUT", shop + "milk", "1")
        client.request("PUT", shop + "tea", "3")
        follow_until(client, prefix, file, {"milk": ["1"], "tea": ["3"]})

        # These changes happen while the watcher is stopped.
        _, context = client.get(shop + "tea")
        client.request("DELETE", shop + "tea", headers=context)
        _, context = client.get(shop + "milk")
        client.request("PUT", shop + "milk", "2", context)
        client.request("PUT", shop + "jam", "4")
        follow_until(client, prefix, file, {"milk": ["2"], "jam": ["4"]})
    print("the watcher resumed, and received an update, a new key and a delete")


if __name__ == "__main__":
    main()
