"""Process infrastructure: tasks, clocks, sockets, TLS, SQLite files, logging, metrics and tracing."""
