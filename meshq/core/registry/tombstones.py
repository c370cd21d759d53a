"""The expiry of tombstones: the records that a route policy or a capture table was removed, or that a pause has ended.

A tombstone prevents a process with an older copy from writing that copy back. It lasts as long as its service, whose
instances may have such a copy on disk. Without a service it expires, or the name would be listed for ever.
"""

from meshq.core.registry.instances import Snapshot, select_pauses

TOMBSTONE_TTL_MS = 3_600_000


def list_expired_names(snapshot: Snapshot, now_ms: int) -> set[str]:
    """Return the services and capture tables of which only expired tombstones remain.

    Readers pass the snapshot's revision as `now_ms`. It is a time on the registry's clock, so they all agree.
    """
    expired_names = set()
    for name in (snapshot.policy_updated_ms.keys() | snapshot.pauses.keys()) - snapshot.services.keys():
        pauses = snapshot.pauses.get(name, ())
        if name in snapshot.policies or name in snapshot.capture_tables or select_pauses(pauses):
            continue
        updated_ms = max([snapshot.policy_updated_ms.get(name, 0), *(pause.updated_ms for pause in pauses)])
        if now_ms >= updated_ms + TOMBSTONE_TTL_MS:
            expired_names.add(name)
    return expired_names
