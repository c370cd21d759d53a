"""A message-queue service mesh for loosely coupled pods.

This package exports the client SDK:

    from meshq import Mesh, Service, Context, Problem

Each name is imported on first use, so that the sidecar and the servers do not load the SDK.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

__version__ = "0.1.0"

if TYPE_CHECKING:
    from meshq.core.errors import Code as Code
    from meshq.sdk.batching import batch as batch
    from meshq.sdk.errors import AppError as AppError
    from meshq.sdk.errors import CallError as CallError
    from meshq.sdk.errors import MeshError as MeshError
    from meshq.sdk.errors import Problem as Problem
    from meshq.sdk.events import Published as Published
    from meshq.sdk.job import Job as Job
    from meshq.sdk.job import JobStatus as JobStatus
    from meshq.sdk.mesh import Mesh as Mesh
    from meshq.sdk.operation import Operation as Operation
    from meshq.sdk.reply import Reply as Reply
    from meshq.sdk.retry import Retry as Retry
    from meshq.sdk.server import run as run
    from meshq.sdk.service import Context as Context
    from meshq.sdk.service import Service as Service
    from meshq.sdk.service import SyncContext as SyncContext
    from meshq.sdk.streaming import ServerSentEvent as ServerSentEvent
    from meshq.sdk.streaming import StreamedResponse as StreamedResponse
    from meshq.sdk.sync import SyncJob as SyncJob
    from meshq.sdk.sync import SyncMesh as SyncMesh
    from meshq.sdk.sync import SyncStreamedResponse as SyncStreamedResponse
    from meshq.sdk.views import ServiceView as ServiceView
    from meshq.sdk.views import VersionView as VersionView

_EXPORT_MODULES = {
    "AppError": "meshq.sdk.errors",
    "CallError": "meshq.sdk.errors",
    "Code": "meshq.core.errors",
    "Context": "meshq.sdk.service",
    "JobStatus": "meshq.sdk.job",
    "Mesh": "meshq.sdk.mesh",
    "MeshError": "meshq.sdk.errors",
    "Operation": "meshq.sdk.operation",
    "Problem": "meshq.sdk.errors",
    "Published": "meshq.sdk.events",
    "Reply": "meshq.sdk.reply",
    "Retry": "meshq.sdk.retry",
    "ServerSentEvent": "meshq.sdk.streaming",
    "Service": "meshq.sdk.service",
    "ServiceView": "meshq.sdk.views",
    "StreamedResponse": "meshq.sdk.streaming",
    "SyncContext": "meshq.sdk.service",
    "SyncMesh": "meshq.sdk.sync",
    "SyncStreamedResponse": "meshq.sdk.sync",
    "SyncJob": "meshq.sdk.sync",
    "Job": "meshq.sdk.job",
    "VersionView": "meshq.sdk.views",
    "batch": "meshq.sdk.batching",
    "run": "meshq.sdk.server",
}

__all__ = ["__version__", *_EXPORT_MODULES]  # noqa: PLE0604 - the unpacked keys are strings


if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names

    def __getattr__(name: str) -> Any:
        if name not in _EXPORT_MODULES:
            raise AttributeError(f"module 'meshq' has no attribute {name!r}")
        value = getattr(import_module(_EXPORT_MODULES[name]), name)
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    return __all__
