"""Decides when the success of a first attempt may be reported, if a retry was sent while that attempt was open.

A node may have stored the retry, and then been cut off. If the value is deleted and its write ID forgotten, that copy later counts as a
new write. A successful retry prevents this, because unlike a first attempt it leaves lasting evidence of its ID. The client therefore
waits until some retry has succeeded, or all were refused. So that it need not wait for a failing node, it immediately sends one more
retry, the confirmation, to the node that has just responded.
"""

from enum import IntEnum
from typing import Any

from ._errors import StarlingError, parse_error


class WriteEffect(IntEnum):
    """What an attempt has done to one write. The effect of several retries is the greatest of their effects."""

    NONE = 0
    UNKNOWN = 1
    APPLIED = 2


Effects = list[WriteEffect]
"""Has an element for each request of a batch, or a single one for the whole attempt. It is empty while the attempt is open."""


def classify_failure(error: StarlingError) -> WriteEffect:
    """Return the effect of a failed attempt. The outcome in write_id_expired concerns the earlier attempts."""
    return WriteEffect.NONE if error.outcome == "not_applied" or error.code == "write_id_expired" else WriteEffect.UNKNOWN


def classify_answer(answer: dict[str, Any]) -> WriteEffect:
    """Return the effect of one request in a batch."""
    if "error" in answer:
        return classify_failure(parse_error(answer["status"], answer["error"], is_write=True))
    return WriteEffect.APPLIED if answer.get("status") == 204 else WriteEffect.NONE


def needs_confirmation(first: Effects, retries: list[Effects]) -> bool:
    """Report whether the first attempt has applied a write for which no retry has succeeded, and not all were refused."""
    return any(
        own == WriteEffect.APPLIED and max((_get_effect(retry, i) for retry in retries), default=WriteEffect.NONE) == WriteEffect.UNKNOWN
        for i, own in enumerate(first)
    )


def _get_effect(effects: Effects, request: int) -> WriteEffect:
    if len(effects) == 1:
        return effects[0]
    return effects[request] if request < len(effects) else WriteEffect.UNKNOWN
