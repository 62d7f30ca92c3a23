"""The lock owner that protocol/client sends to its server.

The server treats everything on one connection as coming from one client. But a graph that serves clients of its own
forwards all their calls over one connection, and two of them may use the same lock owner. The owner on the wire
therefore also depends on the client. Otherwise one client could acquire or release another's lock.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b

from volgraph.graph import Call

from .wire.rpc import lock_owner

OWNER_BYTES_MAX = 64
DIGEST_BYTES = 16


def wire_owner(call: Call) -> bytes:
    """Return the caller's lock owner, or a digest of client and owner for a forwarded call or an overlong owner."""
    owner = call.lk_owner or lock_owner(call)
    if not call.client and len(owner) <= OWNER_BYTES_MAX:
        return owner
    return _digest(call.client, owner)


@lru_cache(maxsize=4096)
def _digest(client: str, owner: bytes) -> bytes:
    return blake2b(owner, digest_size=DIGEST_BYTES, key=blake2b(client.encode(), digest_size=32).digest()).digest()
