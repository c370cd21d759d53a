"""The inbound path: delivers messages from the broker to the local app.

There are two pipelines, `request_reply` and `durable.pipeline`. Both extend the base class in `pipeline`, which moves
a message through these steps:

1. Consume. `service_queues` declares the queues. `request_reply` consumes the call queues and `durable.consumers` all
   others, each described by a `queue_source`. `capacity` sets their prefetch, and `intake_budget` bounds their memory.
2. Decode. `message_parser` turns a delivery into requests, and each request becomes a `job` with the sender's
   `identity`. The jobs of one batch share a `batch_delivery`. On durable queues, `durable.decoder` drives this step
   and defers messages from newer sidecars with `version_skew`.
3. Admit. `route_policy` checks that the sender may call this service.
4. Queue. The job waits for a slot in the `concurrency_limiter`. If it has an `Idempotency-Key`, `idempotency` then
   claims the key or returns the stored response. Any other non-idempotent call needs a start permit, which
   `permit_holder` checks or claims.
5. Deliver. `app_client` sends the request over HTTP or one of the SDK's `links`, and updates the `load_counters`.
6. Settle. `reply_batcher` publishes the reply to a request-reply call. For a durable message, `settlement` publishes
   the result, retry, dead letter or one of the `durable.native_replies`. Only then is the delivery acknowledged.
   `durable.attempts` records failed attempts, and `recent_messages` recognizes redeliveries of settled messages.

Two modules are outside this sequence. `durable.result_writer` stores the results of this service's own durable calls,
and `shovel` moves messages off the queues of a stopped major version.
"""
