"""Tests the output of /metrics in the Prometheus text format."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from meshq.runtime import metrics as module
from meshq.runtime.metrics import EVENT_COUNTERS, EVENTS_WITH_REASON, LATENCY_BUCKETS_SECONDS, PrometheusMetrics


def scrape(metrics: PrometheusMetrics) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    """Return the sample values by name and labels."""
    families = text_string_to_metric_families(metrics.render().decode())
    return {(s.name, tuple(sorted(s.labels.items()))): s.value for family in families for s in family.samples}


def test_outbound_call_is_recorded_in_request_counter_and_duration_histogram() -> None:
    metrics = PrometheusMetrics()
    metrics.record_call("orders", "host", "200", 0.0004)
    metrics.record_call("orders", "host", "200", 0.003)
    metrics.record_call("orders", "/v1/call/{address}/{path}", "deadline", 100.0)
    samples = scrape(metrics)
    host = (("code", "200"), ("route", "host"), ("service", "orders"))
    assert samples["meshq_outbound_requests_total", host] == 2
    path = (("code", "deadline"), ("route", "/v1/call/{address}/{path}"), ("service", "orders"))
    assert samples["meshq_outbound_requests_total", path] == 1
    buckets = [
        samples["meshq_outbound_request_duration_seconds_bucket", (("le", bound), ("service", "orders"))]
        for bound in ("0.0005", "0.001", "0.005", "60.0", "+Inf")
    ]
    assert buckets == [1, 1, 2, 2, 3]
    assert samples["meshq_outbound_request_duration_seconds_count", (("service", "orders"),)] == 3
    assert abs(samples["meshq_outbound_request_duration_seconds_sum", (("service", "orders"),)] - 100.0034) < 1e-9


def test_histogram_bucket_includes_its_upper_bound() -> None:
    metrics = PrometheusMetrics()
    for bound in LATENCY_BUCKETS_SECONDS:
        metrics.record_handled("orders.v1", "200", bound)
    samples = scrape(metrics)
    for number, bound in enumerate(LATENCY_BUCKETS_SECONDS, 1):
        key = ("meshq_inbound_request_duration_seconds_bucket", (("le", str(float(bound))), ("topic", "orders.v1")))
        assert samples[key] == number


def test_each_event_type_has_own_counter_with_reason_as_label() -> None:
    metrics = PrometheusMetrics()
    for event in EVENT_COUNTERS:
        metrics.count(f"{event}:why" if event in EVENTS_WITH_REASON else event)
    samples = scrape(metrics)
    assert [
        samples[f"meshq_{EVENT_COUNTERS[event][0]}_total", (("reason", "why"),)] for event in EVENTS_WITH_REASON
    ] == [1] * len(EVENTS_WITH_REASON)
    plain = [name for event, (name, _) in EVENT_COUNTERS.items() if event not in EVENTS_WITH_REASON]
    assert [samples[f"meshq_{name}_total", ()] for name in plain] == [1] * len(plain)


def test_label_sets_beyond_limit_are_counted_as_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_LABEL_SETS", 3)
    made = PrometheusMetrics()
    for number in (0, 1, 2, 3, 4, 0):
        made.record_handled(f"made-up-{number}.v1", "200", 0.1)
    rows = {labels: value for (name, labels), value in scrape(made).items() if name == "meshq_inbound_requests_total"}
    assert {dict(labels)["topic"]: value for labels, value in rows.items()} == {
        "made-up-0.v1": 2,
        "made-up-1.v1": 1,
        "made-up-2.v1": 1,
        "other": 2,
    }


def test_gauges_are_evaluated_on_each_scrape() -> None:
    metrics = PrometheusMetrics()
    values = iter((3.0, 4.0))
    metrics.register_gauge("inbound_in_flight", "Messages at the app", lambda: next(values))
    metrics.register_build_info(version="1.2.3", service="orders")
    assert scrape(metrics)["meshq_inbound_in_flight", ()] == 3
    samples = scrape(metrics)
    assert samples["meshq_inbound_in_flight", ()] == 4
    assert samples["meshq_build_info", (("service", "orders"), ("version", "1.2.3"))] == 1


def test_registered_counter_callback_is_called_on_scrape() -> None:
    metrics, kept = PrometheusMetrics(), {"good": 0, "bad": 2}
    metrics.register_counters("questions", "What was asked", "result", lambda: kept)
    kept["good"] += 1
    text = metrics.render().decode()
    assert 'meshq_questions_total{result="good"} 1.0' in text
    assert 'meshq_questions_total{result="bad"} 2.0' in text
