"""Builds any frame about a call from the same arguments, for tests that forge one of each type."""

from meshq.core.protocol import frames
from meshq.core.protocol.frames import CallAddress, CallFrame, ReturnReason

_STREAM_FRAME_TYPES = (frames.Data, frames.End, frames.Ack, frames.Reset)
CALLER_FRAME_TYPES = (frames.Grant, *_STREAM_FRAME_TYPES)
HOLDER_FRAME_TYPES = (frames.Head, *_STREAM_FRAME_TYPES, frames.Claim, frames.Running, frames.Return)
CALL_FRAME_TYPES = (frames.Grant, *HOLDER_FRAME_TYPES)


def build_frame(
    frame_type: type[CallFrame],
    call_id: str,
    address: CallAddress,
    *,
    from_caller: bool,
    number: int = 0,
    copy: int | None = None,
    size: int = 0,
    body: bytes = b"",
) -> CallFrame:
    """Return a valid frame, ignoring the arguments for which its type has no field.

    Args:
        number: The sequence number, or the number of acknowledged frames.
        size: The credit or the body's length, in bytes.
    """
    values = {
        "id": call_id,
        "address": address,
        "from_caller": from_caller,
        "sequence": number,
        "received_count": number,
        "copy": copy,
        "credit": size,
        "length": size or None,
        "body": body,
        "reason": ReturnReason.NOT_READY,
    }
    return frame_type(**{name: value for name, value in values.items() if name in frame_type.__struct_fields__})
