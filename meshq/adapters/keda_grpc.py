"""The gRPC server of KEDA's external scaler contract (keda_proto/externalscaler.proto), with all five calls.

A stream ends with its client, or when the client no longer answers pings. When this server stops, it ends its streams
without an error, because KEDA then reconnects after two seconds; after an error KEDA backs off."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing
from typing import Any, Protocol, cast

import grpc

from meshq.adapters.keda_proto import externalscaler_pb2 as pb
from meshq.adapters.tls import Served
from meshq.core.errors import Code, Refused
from meshq.core.names import show_server

SERVICE = "externalscaler.ExternalScaler"
METRIC = "desired_replicas"
"""The only metric. Its target is 1 for each replica."""
MOST_STREAMS = 10_000
GRACE = 2.0
"""Seconds that running calls get to finish when the server stops."""
OPTIONS = (
    ("grpc.so_reuseport", 0),  # otherwise a second server on the same port would silently take half of the calls
    ("grpc.max_receive_message_length", 64 * 1024),
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.keepalive_permit_without_calls", 1),
)

_STATUS = {Code.BAD_REQUEST: grpc.StatusCode.INVALID_ARGUMENT, Code.UNAVAILABLE: grpc.StatusCode.UNAVAILABLE}


class ExternalScaler(Protocol):
    """meshq.scaling.keda.KedaScaler. `metadata` is the KEDA trigger's. The methods raise Refused with a code in
    _STATUS."""

    def close(self) -> None: ...
    def check(self, metadata: Mapping[str, str]) -> None: ...
    def desired(self, metadata: Mapping[str, str]) -> int: ...
    def activity(self, metadata: Mapping[str, str]) -> AsyncIterator[bool]: ...


class KedaServer:
    """A server on one address. `close` also closes the scaler."""

    def __init__(self, scaler: ExternalScaler) -> None:
        self._scaler = scaler
        self._streams = 0
        self._closing = asyncio.Event()
        self._server: Any = None

    async def start(self, host: str, port: int, tls: Served | None = None) -> int:
        """Returns the port; port 0 takes a free one. Raises OSError if the port is in use."""
        server = grpc.aio.server(options=OPTIONS)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, self._methods()),))
        where = show_server(host, port)
        try:
            bound = server.add_insecure_port(where) if tls is None else server.add_secure_port(where, _credentials(tls))
        except RuntimeError as error:
            await server.stop(None)
            raise OSError(
                f"{host} port {port} cannot be opened: does another program use it, or is {host!r} not an address of this machine?"
            ) from error
        await server.start()
        self._server = server
        return int(bound)

    async def close(self) -> None:
        self._closing.set()
        self._scaler.close()
        if self._server is not None:
            await self._server.stop(GRACE)

    def _methods(self) -> dict[str, Any]:
        ref, specs, active = pb.ScaledObjectRef, pb.GetMetricSpecResponse, pb.IsActiveResponse
        return {
            "IsActive": _once(self._is_active, ref, active),
            "StreamIsActive": self._stream(self._activity, ref, active),
            "GetMetricSpec": _once(self._specs, ref, specs),
            "GetMetrics": _once(self._metrics, pb.GetMetricsRequest, pb.GetMetricsResponse),
            "StreamMetricSpec": self._stream(self._lasting_specs, ref, specs),
        }

    def _stream(self, answers: Callable[[Any], AsyncIterator[Any]], request: Any, response: Any) -> Any:
        async def call(asked: Any, context: Any) -> AsyncIterator[Any]:
            if self._streams >= MOST_STREAMS:
                await context.abort(
                    grpc.StatusCode.RESOURCE_EXHAUSTED, f"all {MOST_STREAMS} streams of this server are in use"
                )
            self._streams += 1
            try:
                async with aclosing(cast(Any, answers(asked))) as found:
                    async for each in found:
                        yield each
            except Refused as refused:
                await _abort(context, refused)
            finally:
                self._streams -= 1

        return grpc.unary_stream_rpc_method_handler(call, request.FromString, response.SerializeToString)

    def _is_active(self, asked: pb.ScaledObjectRef) -> pb.IsActiveResponse:
        return pb.IsActiveResponse(result=self._scaler.desired(asked.scalerMetadata) > 0)

    def _metrics(self, asked: pb.GetMetricsRequest) -> pb.GetMetricsResponse:
        """There is one metric. KEDA expects it under the name that its HPA asks for."""
        replicas = self._scaler.desired(asked.scaledObjectRef.scalerMetadata)
        value = pb.MetricValue(
            metricName=asked.metricName or METRIC, metricValue=replicas, metricValueFloat=float(replicas)
        )
        return pb.GetMetricsResponse(metricValues=[value])

    async def _activity(self, asked: pb.ScaledObjectRef) -> AsyncIterator[pb.IsActiveResponse]:
        async with aclosing(cast(Any, self._scaler.activity(asked.scalerMetadata))) as activity:
            async for active in activity:
                yield pb.IsActiveResponse(result=active)

    async def _lasting_specs(self, asked: pb.ScaledObjectRef) -> AsyncIterator[pb.GetMetricSpecResponse]:
        """The specification never changes."""
        yield self._specs(asked)
        await self._closing.wait()

    def _specs(self, asked: pb.ScaledObjectRef) -> pb.GetMetricSpecResponse:
        self._scaler.check(asked.scalerMetadata)
        spec = pb.MetricSpec(metricName=METRIC, targetSize=1, targetSizeFloat=1.0)
        return pb.GetMetricSpecResponse(metricSpecs=[spec])


def _once(answer: Callable[[Any], Any], request: Any, response: Any) -> Any:
    async def call(asked: Any, context: Any) -> Any:
        try:
            return answer(asked)
        except Refused as refused:
            await _abort(context, refused)

    return grpc.unary_unary_rpc_method_handler(call, request.FromString, response.SerializeToString)


async def _abort(context: Any, refused: Refused) -> None:
    """Never returns."""
    await context.abort(_STATUS[refused.problem.code], refused.problem.detail)


def _credentials(tls: Served) -> Any:
    return grpc.ssl_server_credentials(
        [(tls.key, tls.cert)], root_certificates=tls.client_ca, require_client_auth=tls.client_ca is not None
    )
