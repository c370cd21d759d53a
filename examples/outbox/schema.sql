CREATE TABLE outbox (
    id         uuid PRIMARY KEY DEFAULT gen_random_uuid(),  -- the idempotency key
    service    text NOT NULL,
    operation  text NOT NULL,
    body       jsonb NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(),
    send_at    timestamptz NOT NULL DEFAULT now(),
    last_error text
);
CREATE INDEX ON outbox (send_at);

CREATE TABLE orders (
    id   bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    item text NOT NULL
);

CREATE TABLE invoices (
    order_id bigint PRIMARY KEY
);
