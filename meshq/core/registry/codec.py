"""Encodes and decodes the registry's MessagePack records. msgspec derives each codec from the record's class."""

from typing import Annotated

import msgspec

Count = Annotated[int, msgspec.Meta(ge=0)]
Quantity = Annotated[float, msgspec.Meta(ge=0, le=1e308)]
"""A duration or a rate. The bounds also exclude infinity and NaN."""


def encode_record(record: object) -> bytes:
    # The only values that msgspec does not support are read-only mappings.
    return msgspec.msgpack.encode(record, enc_hook=dict)


def decode_record[T](packed: bytes, record_type: type[T], *, max_bytes: int) -> T:
    """Decode a record that any service may have forged. Fields from a newer release are ignored.

    Raises:
        ValueError: The record is malformed, or larger than `max_bytes`.
    """
    if len(packed) > max_bytes:
        raise ValueError(f"the record is larger than {max_bytes} bytes")
    try:
        return msgspec.msgpack.decode(packed, type=record_type)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"the record is not valid: {error}") from error
