"""A `ctypes` binding for the parts of libbpf 1.x that the agent uses. libbpf has no maintained Python binding.

Everything here raises `OSError`, with the kernel's error number, if a call fails or the library is not installed.
"""

import ctypes
import errno
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from ctypes import POINTER, byref, c_bool, c_char_p, c_int, c_uint32, c_uint64, c_void_p
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

_ALLOW_MULTI = 2
"""`BPF_F_ALLOW_MULTI` in linux/bpf.h."""
_BATCH_SIZE = 4096
_PROTOTYPES: dict[str, tuple[Any, ...]] = {
    "bpf_object__open_file": (c_void_p, c_char_p, c_void_p),
    "bpf_object__load": (c_int, c_void_p),
    "bpf_object__close": (None, c_void_p),
    "bpf_object__next_map": (c_void_p, c_void_p, c_void_p),
    "bpf_object__next_program": (c_void_p, c_void_p, c_void_p),
    "bpf_map__is_internal": (c_bool, c_void_p),
    "bpf_map__name": (c_char_p, c_void_p),
    "bpf_map__set_pin_path": (c_int, c_void_p, c_char_p),
    "bpf_program__name": (c_char_p, c_void_p),
    "bpf_program__fd": (c_int, c_void_p),
    "bpf_program__expected_attach_type": (c_int, c_void_p),
    "bpf_prog_query": (c_int, c_int, c_int, c_uint32, POINTER(c_uint32), c_void_p, POINTER(c_uint32)),
    "bpf_link_create": (c_int, c_int, c_int, c_int, c_void_p),
    "bpf_link_update": (c_int, c_int, c_int, c_void_p),
    "bpf_obj_pin": (c_int, c_int, c_char_p),
    "bpf_obj_get": (c_int, c_char_p),
    "bpf_map_update_elem": (c_int, c_int, c_char_p, c_char_p, c_uint64),
    "bpf_map_delete_elem": (c_int, c_int, c_char_p),
    "bpf_map_lookup_batch": (c_int, c_int, c_void_p, c_void_p, c_void_p, c_void_p, POINTER(c_uint32), c_void_p),
}
"""Each function's return type, and then its argument types, as in bpf/libbpf.h and bpf/bpf.h."""


class Program(NamedTuple):
    """A program that is loaded into the kernel."""

    name: str
    fd: int
    hook: int
    """An `enum bpf_attach_type`."""


class LoadedObject(NamedTuple):
    """The contents of an object file."""

    programs: list[Program]
    map_pins: list[Path]


@contextmanager
def load_object(path: Path, pin_dir: Path) -> Iterator[LoadedObject]:
    """Load an object file. A map that is pinned in `pin_dir` under its name is reused, and any other is pinned there.

    The programs are unloaded after the block, unless they are attached.
    """
    library = _load_library()
    handle = library.bpf_object__open_file(os.fsencode(path), None)
    if handle is None:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(path))
    try:
        map_pins = []
        for bpf_map in _iterate(library.bpf_object__next_map, handle):
            if library.bpf_map__is_internal(bpf_map):  # the constants belong to this version of the programs
                continue
            pin = pin_dir / library.bpf_map__name(bpf_map).decode()
            _check(library.bpf_map__set_pin_path(bpf_map, os.fsencode(pin)))
            map_pins.append(pin)
        _check(library.bpf_object__load(handle))
        programs = [
            Program(
                name=library.bpf_program__name(program).decode(),
                fd=library.bpf_program__fd(program),
                hook=library.bpf_program__expected_attach_type(program),
            )
            for program in _iterate(library.bpf_object__next_program, handle)
        ]
        yield LoadedObject(programs, map_pins)
    finally:
        library.bpf_object__close(handle)


def attach(program: Program, cgroup: Path, pin: Path) -> None:
    """Attach a program with a link that lasts as long as `pin`. If that exists, replace its program atomically."""
    library = _load_library()
    if pin.exists():
        with _open_pin(pin) as link:
            _check(library.bpf_link_update(link, program.fd, None))
        return
    with (
        _closing(os.open(cgroup, os.O_RDONLY)) as target,
        _closing(_check(library.bpf_link_create(program.fd, target, program.hook, None))) as link,
    ):
        _check(library.bpf_obj_pin(link, os.fsencode(pin)))


def has_exclusive_program(cgroup: Path, hook: int) -> bool:
    """Return whether the cgroup has a program that cannot run together with those of its descendants."""
    flags = c_uint32()
    count = c_uint32()
    with _closing(os.open(cgroup, os.O_RDONLY)) as target:
        _check(_load_library().bpf_prog_query(target, hook, 0, byref(flags), None, byref(count)))
    return count.value > 0 and not flags.value & _ALLOW_MULTI


class HashMap(NamedTuple):
    """A pinned hash map, whose keys and values are the bytes of C structures."""

    pin: Path
    key_bytes: int
    value_bytes: int

    def put(self, key: bytes, value: bytes) -> None:
        with _open_pin(self.pin) as fd:
            _check(_load_library().bpf_map_update_elem(fd, key, value, 0))

    def delete(self, keys: Iterable[bytes]) -> None:
        """Delete those of the keys that exist."""
        with _open_pin(self.pin) as fd:
            for key in keys:
                _check(_load_library().bpf_map_delete_elem(fd, key), ignored_errno=errno.ENOENT)

    def iter_keys(self) -> Iterator[bytes]:
        """Yield the keys in batches. Unlike `bpf_map_get_next_key`, that does not restart when a key is deleted."""
        keys = ctypes.create_string_buffer(_BATCH_SIZE * self.key_bytes)
        values = ctypes.create_string_buffer(_BATCH_SIZE * self.value_bytes)
        bucket = c_uint32()
        has_more = True
        with _open_pin(self.pin) as fd:
            while has_more:
                count = c_uint32(_BATCH_SIZE)
                cursor = byref(bucket)
                result = _load_library().bpf_map_lookup_batch(fd, cursor, cursor, keys, values, byref(count), None)
                has_more = _check(result, ignored_errno=errno.ENOENT) == 0
                batch = keys.raw
                for start in range(0, count.value * self.key_bytes, self.key_bytes):
                    yield batch[start : start + self.key_bytes]


@cache
def _load_library() -> ctypes.CDLL:
    library = ctypes.CDLL("libbpf.so.1", use_errno=True)
    for name, (return_type, *argument_types) in _PROTOTYPES.items():
        function = getattr(library, name)
        function.restype = return_type
        function.argtypes = argument_types
    return library


def _check(result: int, ignored_errno: int = 0) -> int:
    """Raise the error of a function that returns a negative error number."""
    if result < 0 and -result != ignored_errno:
        raise OSError(-result, os.strerror(-result))
    return result


def _iterate(get_next: Any, handle: int) -> Iterator[int]:
    item = None
    while item := get_next(handle, item):
        yield item


@contextmanager
def _open_pin(pin: Path) -> Iterator[int]:
    with _closing(_check(_load_library().bpf_obj_get(os.fsencode(pin)))) as fd:
        yield fd


@contextmanager
def _closing(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)
