"""The node agent for eBPF capture, which the chart deploys with `capture.ebpf` (docs/internals/capture.md)."""
