"""The service registry, which records the running instances and the policies of all services."""
