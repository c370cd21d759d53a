"""The layers of subscriptions: filters, traffic splits, and the messages of external AMQP clients."""
