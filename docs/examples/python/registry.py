"""Keep the users of many tenants, with an e-mail address that is unique within its tenant."""

import argparse
import uuid
from typing import Any
from urllib.parse import quote_plus

from starling_kv import Check, Client, Entry, Page, Put, StarlingError, Value

BUCKET = "example-registry~tag"


def user_prefix(tenant: str, user: str) -> str:
    return "{" + quote_plus(tenant) + "}" + quote_plus(user) + "/"  # the braces make each tenant a key group


class Registry:
    def __init__(self, client: Client) -> None:
        self.client, self.bucket = client, client.bucket(BUCKET)

    def install(self) -> None:
        self.bucket.set_properties(home=True)
        self.bucket.create_index("email", "/email", unique=True)

    def register(self, tenant: str, user: str, email: str) -> None:
        """Fails with "taken" if the address is in use, and with "precondition" if the user exists."""
        self.bucket.put(user_prefix(tenant, user) + "profile", Value.from_json({"id": user, "email": email}), if_none_match="*")

    def update(self, tenant: str, user: str, fields: dict[str, Any]) -> None:
        """Fails with "taken" if a new address is in use, and with "not_found" if the user was erased."""
        self.bucket.patch(user_prefix(tenant, user) + "profile", fields)

    def find(self, tenant: str, email: str) -> Any:
        entry = next(self.bucket.query("email", group=quote_plus(tenant), equals=email, limit=1), None)
        return entry and entry.siblings[0].json()

    def record(self, tenant: str, user: str, event: object) -> None:
        """Fails with "precondition" if the user was erased."""
        prefix, value = user_prefix(tenant, user), Value.from_json({"event": event})  # nested, so that its fields are not indexed
        exists = Check(BUCKET, prefix + "profile", if_match="*")
        self.client.atomic([exists, Put(BUCKET, f"{prefix}events/{uuid.uuid7()}", value, overwrite=True)])

    def list_events(self, tenant: str, user: str, after: str | None = None) -> Page[Entry]:
        return self.bucket.entries_page(prefix=user_prefix(tenant, user) + "events/", reverse=True, limit=50, after=after)

    def erase(self, tenant: str, user: str) -> None:
        """After an error, call this again."""
        self.bucket.delete(user_prefix(tenant, user) + "profile", overwrite=True)  # first, so that no event can follow
        self.bucket.delete_prefix(user_prefix(tenant, user))


def main(client: Client) -> None:
    registry, tenant = Registry(client), f"tenant-{uuid.uuid4()}"
    registry.install()
    registry.register(tenant, "ann", "ann@example.com")
    registry.register(tenant, "bob", "bob@example.com")
    try:
        registry.update(tenant, "bob", {"email": "ann@example.com"})
        raise SystemExit("two users have the same address")
    except StarlingError as error:
        if error.code != "taken":
            raise

    registry.record(tenant, "ann", "login")
    assert len(registry.list_events(tenant, "ann").items) == 1, "the event is missing"
    registry.erase(tenant, "ann")
    assert not registry.list_events(tenant, "ann").items, "the event has outlived its user"

    registry.update(tenant, "bob", {"email": "ann@example.com"})
    assert registry.find(tenant, "ann@example.com")["id"] == "bob", "the index lacks the new address"
    registry.erase(tenant, "bob")
    print("the address was refused while its first user existed, and accepted after that user was erased")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--nodes", default="127.0.0.1:8701,127.0.0.1:8702,127.0.0.1:8703", help="the nodes' HTTP addresses")
    with Client(parser.parse_args().nodes.split(",")) as cluster:
        main(cluster)
