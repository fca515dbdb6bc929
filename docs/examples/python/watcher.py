"""Keep a copy of some keys in a local file.

The program checks that, after a restart, the copy receives the changes that were made while the watcher was stopped.
"""

import argparse
import json
import pathlib
import tempfile
import uuid

from starling_kv import Client


def apply(copy, event, prefix):
    """Update the copy, whose keys and values are text. An event holds the key's whole state, so applying it twice is harmless."""
    name = event.key.removeprefix(prefix)
    if event.type == "reset":
        copy.clear()  # events for all existing keys follow
    elif event.siblings:
        copy[name] = [sibling.text for sibling in event.siblings]
    elif event.type == "change":
        copy.pop(name, None)


def follow(bucket, prefix, file):
    """Resume from the file, catch up, and then yield the copy after each event. After an error, it is safe to call this again."""
    state = json.loads(file.read_text()) if file.exists() else {"cursor": None, "copy": {}}
    is_synced = False
    for event in bucket.watch(prefix=prefix, cursor=state["cursor"]):  # any node accepts the cursor
        apply(state["copy"], event, prefix)
        # Save the cursor together with the copy, and atomically, so that the two match even if the program crashes.
        state["cursor"] = event.cursor
        file.with_suffix(".new").write_text(json.dumps(state))
        file.with_suffix(".new").replace(file)
        is_synced = event.type == "synced" or (is_synced and event.type == "change")
        if is_synced:
            yield state["copy"]


def follow_until(bucket, prefix, file, want):
    for copy in follow(bucket, prefix, file):
        if copy == want:
            return


def main(client):
    prefix = f"{uuid.uuid4()}/"
    bucket = client.bucket("example-prices")
    with tempfile.TemporaryDirectory() as directory:
        file = pathlib.Path(directory, "prices.json")
        bucket.put(prefix + "milk", "1")
        bucket.put(prefix + "tea", "3")
        follow_until(bucket, prefix, file, {"milk": ["1"], "tea": ["3"]})

        # These changes happen while the watcher is stopped.
        bucket.delete(prefix + "tea")
        bucket.put(prefix + "milk", "2")
        bucket.put(prefix + "jam", "4")
        follow_until(bucket, prefix, file, {"milk": ["2"], "jam": ["4"]})
    print("the watcher resumed, and received an update, a new key and a delete")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--nodes", default="127.0.0.1:8701,127.0.0.1:8702,127.0.0.1:8703", help="the nodes' HTTP addresses")
    with Client(parser.parse_args().nodes.split(",")) as cluster:
        main(cluster)
