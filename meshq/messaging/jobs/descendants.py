"""Finds the jobs that other jobs have sent, directly or not, among records that have already been read."""

from collections import defaultdict
from collections.abc import Collection, Sequence

from meshq.core.jobs.record import CANCELLED_BY_CALLER, CANCELLED_BY_OPERATOR, JobState, ListedJob
from meshq.interfaces import JobStore
from meshq.messaging.jobs.cancellation import cancel_unreadable_children


def find_descendants(ancestors: Collection[ListedJob], candidates: Sequence[ListedJob]) -> list[tuple[int, ListedJob]]:
    """Return the candidates that descend from any of `ancestors`, each once and with its depth.

    A unique job among the candidates descends from its sender. The order is depth first, and children that have
    succeeded come last.
    """
    # Reversed, because the stack below reverses the order again.
    tree = sorted(candidates, key=lambda child: (child.record.state == JobState.SUCCEEDED, child.cursor), reverse=True)
    # A caller can name any job as the parent. The key includes the caller, so that a child is found only if it
    # was sent by the service that ran the parent.
    children: defaultdict[tuple[str, str], list[ListedJob]] = defaultdict(list)
    for child in tree:
        children[child.caller, child.record.parent or child.record.sender].append(child)
    descendants = []
    pending = [(0, job) for job in ancestors]
    while pending:
        depth, parent = pending.pop()
        if depth:
            descendants.append((depth, parent))
        pending += [(depth + 1, child) for child in children.pop((parent.service, parent.id), ())]
    return descendants


async def prepare_cancellation(
    store: JobStore,
    ancestors: Collection[ListedJob],
    candidates: Sequence[ListedJob],
    now_ms: int,
    *,
    has_unreadable: bool,
    service: str = "",
) -> list[ListedJob]:
    """Keep the descendants with unreadable records from starting, and return those among `candidates`.

    Args:
        store: The store.
        ancestors: The jobs that are being cancelled.
        candidates: Records that include all readable descendants.
        now_ms: The mesh time.
        has_unreadable: The `HistoryGaps.has_unreadable` of the scan that has found `candidates`.
        service: The service that cancels, or "" for an operator.

    Raises:
        StoreUnavailableError: The store is unavailable.
    """
    descendants = [child for _, child in find_descendants(ancestors, candidates)]
    if has_unreadable:
        # An unreadable child hides the way to its own children, but they name their top-level ancestor.
        ancestor_ids = {job.id for job in ancestors}
        descendants += [child for child in candidates if child.record.root in ancestor_ids]
        parent_ids = defaultdict[str, set[str]](set)
        for job in (*ancestors, *descendants):
            if job.record.has_children and service in ("", job.service):
                parent_ids[job.service].add(job.id)
        cancelled_by = CANCELLED_BY_CALLER if service else CANCELLED_BY_OPERATOR
        for parent_service, ids in parent_ids.items():
            await cancel_unreadable_children(store, parent_service, ids, cancelled_by, now_ms)
    return descendants
