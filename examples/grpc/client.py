"""An ordinary gRPC client. It keeps one channel open, and calls now and then."""

import os
import time

import grpc

messages, services = grpc.protos_and_services("greeter.proto")
greeter = services.GreeterStub(grpc.insecure_channel(os.environ["GREETER"]))

while True:
    started_at = time.monotonic()
    line = greeter.Greet(messages.Name(name="Ada"), timeout=30)
    print(f"{line.text} (after {time.monotonic() - started_at:.3f} s)", flush=True)
    for line in greeter.CountDown(messages.Name(name="Ada"), timeout=30):
        print(line.text, flush=True)
    time.sleep(30)
