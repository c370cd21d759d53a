"""Instances, registry snapshots, route policies, load reports and recovery after data loss."""
