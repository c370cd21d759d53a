"""An ordinary gRPC server. It knows nothing about meshq."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import grpc

messages, services = grpc.protos_and_services("greeter.proto")


class Greeter(services.GreeterServicer):
    def Greet(self, request, context):  # noqa: N802
        return messages.Line(text=f"Hello, {request.name}, from process {os.getpid()}")

    def CountDown(self, request, context):  # noqa: N802
        for number in (3, 2, 1):
            yield messages.Line(text=f"countdown: {number}")
            time.sleep(0.5)


server = grpc.server(ThreadPoolExecutor(16))
services.add_GreeterServicer_to_server(Greeter(), server)
server.add_insecure_port(f"127.0.0.1:{os.environ['PORT']}")
server.start()
signal.signal(signal.SIGTERM, lambda *_: server.stop(5))
server.wait_for_termination()
