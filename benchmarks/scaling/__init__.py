"""Compares meshq's autoscaling rule with other autoscalers on synthetic traffic traces."""
