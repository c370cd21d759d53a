"""What every process needs: tasks, clocks, sockets, TLS, logs, metrics and traces."""
