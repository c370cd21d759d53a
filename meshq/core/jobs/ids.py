"""The public parts of a job's ID, which tie the job's state to the service that submitted it.

An ID appears in headers, logs and listings, so knowing it must grant nothing. Its 48 hex digits are:

- 12 for a hash of the caller, the callee and the next part, which binds the ID to these two services;
- 20 for a hash of the job's proof, a secret that travels only in the job's message;
- 16 for the MAC with which the caller verifies the result (`meshq.core.jobs.results`).

A request with a job's ID is rejected unless it has the matching proof. So a service that has only seen the ID cannot
send a message that changes the job's state. Checking the publisher's broker user would not do: retries and dead-letter
replays have other publishers, and services may share one user.
"""

import hashlib
import re

from meshq.core.protocol.fields import MESSAGE_ID_REGEX

SHORT_ID_LENGTH = 12
"""The number of digits by which a message or a listing names an ID."""
_JOB_ID_DIGITS = 48
_SERVICES_HASH_DIGITS = 12
_PROOF_HASH_DIGITS = 20
_PROOF_HASH = slice(_SERVICES_HASH_DIGITS, _SERVICES_HASH_DIGITS + _PROOF_HASH_DIGITS)
_JOB_ID = re.compile(f"[0-9a-f]{{{_JOB_ID_DIGITS}}}")


def make_nonce(proof: str, caller: str, callee: str) -> str:
    """Return the first two parts of a job's ID."""
    proof_hash = _hash(proof, _PROOF_HASH_DIGITS)
    return _hash(f"{caller} {callee} {proof_hash}", _SERVICES_HASH_DIGITS) + proof_hash


def is_job_between(job_id: str, caller: str, callee: str) -> bool:
    """Return whether the ID was made for this caller and callee. This needs no secret, and authenticates nobody."""
    proof_hash = job_id[_PROOF_HASH]
    return job_id.startswith(_hash(f"{caller} {callee} {proof_hash}", _SERVICES_HASH_DIGITS))


def may_use_id(message_id: str, proof: str) -> bool:
    """Return whether a request with this proof may have this ID. Only an ID in the job format needs a proof."""
    if len(message_id) != _JOB_ID_DIGITS:
        return True
    has_proof = message_id[_PROOF_HASH] == _hash(proof, _PROOF_HASH_DIGITS)
    return has_proof or not _JOB_ID.fullmatch(message_id)


def is_valid_external_id(text: str) -> bool:
    """Return whether an ID that an external AMQP client has chosen can serve as the message ID."""
    return MESSAGE_ID_REGEX.fullmatch(text) is not None and not _JOB_ID.fullmatch(text)


def _hash(text: str, digits: int) -> str:
    return hashlib.blake2b(text.encode(), digest_size=digits // 2).hexdigest()
