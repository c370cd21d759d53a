"""Generates the Lua definitions that follow from `JobRecord` and from the constants of the job rules."""

import json
import re
from typing import get_args

from msgspec import structs

from meshq.core.formats import MARKED_VERSION_BYTES
from meshq.core.jobs.allowances import MAX_CONCURRENCY, PERMIT_LEASE_MS, RECHECK_MS, RESERVATION_MS
from meshq.core.jobs.output import MAX_OUTPUT_BYTES
from meshq.core.jobs.record import (
    CANCELLED_BY_CALLER,
    CHANGE_TAG_LENGTH,
    CURSOR_TIME_DIGITS,
    DISCARDED,
    FINISHED_STATES,
    MAX_PAST_ATTEMPTS_BYTES,
    NO_MAJOR,
    NO_PERCENT,
    RUN_DIGITS,
    UNREADABLE_RECORD,
    WAITING_PREFIX,
    JobRecord,
    JobState,
)
from meshq.core.jobs.result_room import WAITS_TO_FINISH
from meshq.core.jobs.updates import (
    ARRIVAL_MS,
    CLOCK_TOLERANCE_MS,
    JOB_LEASE_MS,
    KEY_TTL_MS,
    MAX_MISSES,
    MAX_OUTAGE_SECONDS,
    MAX_REORDER_MS,
    SUCCESSOR_GRACE_MS,
    UNREADABLE_RECHECK_SECONDS,
    JobUpdate,
    Replace,
)

_START_PARTS = ("key", "unique_order", "start")
_COMMAND_PARTS = ("result", "accept", "replace", "acquire", "report", "wake", "cancel", "defer", "miss")
_OUTPUT_PARTS = ("output", "output_retention")
JOB_SCRIPT_PARTS = {
    "update_jobs": (
        "decode",
        "record",
        *_START_PARTS,
        *_COMMAND_PARTS,
        *_OUTPUT_PARTS,
        "history",
        "postponed",
        "unreadable",
    ),
    "trim_jobs": ("decode", "record", "history"),
    "scan_jobs": ("decode", "read"),
    "read_jobs": ("decode", "read"),
    "append_job_output": ("decode", "output"),
    "read_job_output": ("output",),
}
"""The scripts that `build_job_script` completes, each with the files of store/lua/job/ that precede it."""
RESULT_SUFFIX = ":result"
"""Turns the key of a job's record into that of its result."""
OUTPUT_SUFFIX = ":output"
MAX_CHANGE_ENTRIES = 256
"""The length of a history's stream of changes. An entry covers one batch of writes, so this lasts about 1 s under load."""
MAX_REVISIONS = 10_000
"""The length of its stream of revisions, which is read only every few seconds."""
CHANGES_TTL_MS = 60_000
"""How long such a stream outlasts its latest entry. A waiter has polled long before."""
_SUMMARY_FIELDS = ("created_ms", "cancelled_by", "state", "lease_until_ms", "due_ms", "labels", "path", "reason")
RECORD_HEADER = 0xDC
"""The first byte of a MessagePack array with 16 or more items. Two bytes with its length follow."""
_ARRAY_HEADER_BYTES = 3
MIN_RECORD_FIELDS = 42
"""The number of fields with which version 1 of the record was first released."""
_LUA_TOKEN_REGEX = re.compile(r"--.*|'(?:\\.|[^'\\])*'|\b[A-Z][A-Z_]+\b")
"""Matches a comment, a string or an upper-case name."""


def build_limit_prelude() -> str:
    """Return the Lua that precedes use_allowances.lua: the constants that the sidecar needs too."""
    constants = {
        "MARKED_VERSION_BYTES": MARKED_VERSION_BYTES,
        "MAX_CONCURRENCY": MAX_CONCURRENCY,
        "PERMIT_LEASE_MS": PERMIT_LEASE_MS,
        "RESERVATION_MS": RESERVATION_MS,
        "RECHECK_MS": RECHECK_MS,
        "MAX_OUTAGE_MS": round(MAX_OUTAGE_SECONDS * 1000),
    }
    return "".join(f"local {name} = {value}\n" for name, value in constants.items())


def build_command_prelude() -> str:
    """Return the Lua that precedes update_jobs.lua: for each type of command, a metatable with its default values."""
    metatables = []
    for command in (*get_args(JobUpdate), Replace):
        optional_fields = [
            field for field in structs.fields(command) if not field.required and field.default is not None
        ]
        defaults = ", ".join(f"{field.name} = {json.dumps(field.default)}" for field in optional_fields)
        metatables.append(f"{command.__name__.lower()} = {{__index = {{{defaults}}}}},\n")
    return f"local COMMAND_DEFAULTS = {{\n{''.join(metatables)}}}\n"


def build_job_script(source: str) -> str:
    """Return a script in `JOB_SCRIPT_PARTS`, given its source with all its parts.

    Constants are replaced by their values, because a Lua function can have only 200 local variables.

    A record is an array, and each field's upper-case name is its index. `new_record()` returns the default record.
    `read_summary(value)` decodes only `_SUMMARY_FIELDS`, which takes half as long as building a table.
    """
    fields = JobRecord.__struct_fields__
    constants = {name.upper(): index for index, name in enumerate(fields, start=1)} | {
        "ARRIVAL_MS": ARRIVAL_MS,
        "CANCELLED_BY_CALLER": json.dumps(CANCELLED_BY_CALLER),
        "CHANGES_TTL_MS": json.dumps(str(CHANGES_TTL_MS)),
        "CHANGE_TAG_LENGTH": CHANGE_TAG_LENGTH,
        "MAX_CHANGE_ENTRIES": MAX_CHANGE_ENTRIES,
        "CLOCK_TOLERANCE_MS": CLOCK_TOLERANCE_MS,
        "CURSOR_TIME_DIGITS": CURSOR_TIME_DIGITS,
        "DISCARDED": json.dumps(DISCARDED),
        "KEY_TTL_MS": KEY_TTL_MS,
        "JOB_LEASE_MS": JOB_LEASE_MS,
        "MARKED_VERSION_BYTES": MARKED_VERSION_BYTES,
        "MAX_MISSES": MAX_MISSES,
        "MAX_OUTPUT_BYTES": MAX_OUTPUT_BYTES,
        "MAX_PAST_ATTEMPTS_BYTES": MAX_PAST_ATTEMPTS_BYTES,
        "MAX_REVISIONS": MAX_REVISIONS,
        "MAX_REORDER_MS": MAX_REORDER_MS,
        "MIN_RECORD_FIELDS": MIN_RECORD_FIELDS,
        "NO_MAJOR": NO_MAJOR,
        "NO_PERCENT": NO_PERCENT,
        "OUTPUT_SUFFIX": json.dumps(OUTPUT_SUFFIX),
        "PARENT_BYTE": _ARRAY_HEADER_BYTES + 1,
        "RECORD_HEADER": RECORD_HEADER,
        "RESULT_SUFFIX": json.dumps(RESULT_SUFFIX),
        "RUN_DIGITS": RUN_DIGITS,
        "SUCCESSOR_GRACE_MS": SUCCESSOR_GRACE_MS,
        "WAITING_PREFIX": json.dumps(WAITING_PREFIX),
        "WAITS_TO_FINISH": json.dumps(WAITS_TO_FINISH),
        "UNREADABLE_RECHECK_MS": UNREADABLE_RECHECK_SECONDS * 1000,
        "UNREADABLE_RECORD": json.dumps(UNREADABLE_RECORD),
    }
    finished_states = ", ".join(f"{state} = true" for state in sorted(FINISHED_STATES))
    states = ", ".join(f"{state} = true" for state in JobState)
    defaults = ", ".join(json.dumps(value) for value in structs.astuple(JobRecord()))
    decoded_count = 1 + max(fields.index(name) for name in _SUMMARY_FIELDS)
    prelude = f"""
local IS_FINISHED = {{{finished_states}}}
local IS_STATE = {{{states}}}
local function new_record()
  return {{{defaults}}}
end
local function read_summary(value)
  local _, {", ".join(fields[:decoded_count])} = cmsgpack.unpack_limit(value, {decoded_count}, {_ARRAY_HEADER_BYTES})
  return {", ".join(_SUMMARY_FIELDS)}
end
"""
    values = {name: f"({value})" for name, value in constants.items()}
    return prelude + _LUA_TOKEN_REGEX.sub(lambda token: values.get(token[0], token[0]), source)
