"""Builds the library of Lua functions that the registry and the store call.

The scripts are stored as Redis Functions, in one library per version of their source code, so users can call them
without permission to load code. The registry and the store share the library, so that an installation loads and checks
only one. Their scripts lie beside their Python code, and this module reads them as data.
"""

import hashlib
from functools import cache
from importlib.resources import files

from meshq.redis.store_prelude import (
    JOB_SCRIPT_PARTS,
    build_command_prelude,
    build_job_script,
    build_limit_prelude,
)

SCRIPT_DIRECTORIES = {"mesh": "registry/redis/lua/mesh", "service": "registry/redis/lua/service", "store": "store/lua"}
"""The directory of each group of scripts, relative to the `meshq` package. A function is named `<group>/<script>`."""
READ_ONLY_FUNCTIONS = frozenset(
    (
        "service/snapshot",
        "service/read_instances",
        "service/read_expiring",
        "service/read_policy",
        "service/read_table",
        "service/reports",
        "service/read_subscriptions",
        "store/get_result",
        "store/get",
        "store/get_response",
        "store/list_members",
        "store/list_histories",
        "store/scan_jobs",
        "store/read_jobs",
        "store/check_finished_jobs",
        "store/count_cursors",
        "store/read_job_output",
        "store/count_waiting_jobs",
    ),
)
"""Functions flagged `no-writes`, which read-only users can call."""
DENY_OOM_FUNCTIONS = frozenset(("store/add_usage", "store/acquire_key"))
"""Functions that a full Redis rejects.

All others are flagged `allow-oom`, so that a full mesh can be operated and can drain. A function whose data grows with
traffic must therefore check `get_memory` in store/lua/common.lua.
"""
QUOTA_SCRIPTS = (
    "reserve_quota",
    "move_charges",
    "reserve_output_quota",
    "adjust_quota",
    "report_blocked_parent",
    "put_response",
    "unpin_responses",
)
"""The scripts that have store/lua/quota.lua as a second prelude."""
ALIASES = {"acquire_key_when_full": "acquire_key"}
"""Second names for scripts, with their own flags.

A full Redis rejects the original, and the store then calls the alias, which serves only existing idempotency keys.
That bounds this data without the INFO command, which a managed Redis may withhold.
"""
_PLAIN_PRELUDE = "local KEYS, ARGV\nlocal function start_call(keys, argv) KEYS, ARGV = keys, argv end\n"


def build_library() -> str:
    """Return the source code of the function library, for FUNCTION LOAD."""
    return _build_named_library(library_name())


@cache
def function_name(name: str) -> str:
    """Return the name under which a script, such as `store/get`, is registered in Redis."""
    return f"{library_name()}_{name.replace('/', '_')}"


def _get_flags(name: str) -> str:
    if name in READ_ONLY_FUNCTIONS:
        return "'no-writes'"
    return "" if name in DENY_OOM_FUNCTIONS else "'allow-oom'"


@cache
def library_name() -> str:
    """Return the library name, which contains a hash of the source code and prefixes every function name."""
    return f"meshq_{hashlib.sha256(_build_named_library('').encode()).hexdigest()[:12]}"


def _build_named_library(library: str) -> str:
    parts = [f"#!lua name={library}\n", _read_lua("redis/lua/errors"), _read_lua("redis/lua/library")]
    for group, directory in SCRIPT_DIRECTORIES.items():
        sources = _read_sources(directory)
        prelude = sources.pop("common")
        # The store's scripts share one prelude. The others run theirs in each call, because it reads the call's keys.
        shared, own = (prelude, "") if group == "store" else (_PLAIN_PRELUDE, prelude)
        scripts = "".join(f"{name} = function()\n{own}{source}end,\n" for name, source in sorted(sources.items()))
        definition = f"local {group} = define_scripts(function()\n{shared}return start_call, {{\n{scripts}}}\nend)\n"
        # `checked_call`, from lua/errors.lua, gives each error a code that identifies its cause.
        parts.append(definition.replace("redis.call(", "checked_call("))
        parts += (
            f"redis.register_function{{function_name='{library}_{group}_{name}', "
            f"flags={{{_get_flags(f'{group}/{name}')}}}, callback=with_error_codes({group}('{name}'))}}\n"
            for name in sorted(sources)
        )
    return "".join(parts)


def _read_lua(name: str) -> str:
    return (files("meshq") / f"{name}.lua").read_text("utf-8")


def _read_sources(directory: str) -> dict[str, str]:
    """Return the source code of each script in a directory, and of its prelude `common`."""
    scripts = [file for file in (files("meshq") / directory).iterdir() if file.is_file()]
    sources = {file.name.removesuffix(".lua"): file.read_text("utf-8") for file in scripts}
    quota_prelude = sources.pop("quota", "")
    sources |= {name: quota_prelude + sources[name] for name in QUOTA_SCRIPTS if name in sources}
    for name in JOB_SCRIPT_PARTS.keys() & sources.keys():
        parts = [_read_lua(f"{directory}/job/{part}") for part in JOB_SCRIPT_PARTS[name]]
        sources[name] = build_job_script("".join([*parts, sources[name]]))
    if "use_allowances" in sources:
        sources["use_allowances"] = build_limit_prelude() + sources["use_allowances"]
    if "update_jobs" in sources:
        sources["update_jobs"] = build_command_prelude() + sources["update_jobs"]
    return sources | {alias: sources[name] for alias, name in ALIASES.items() if name in sources}
