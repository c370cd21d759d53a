"""RabbitMQ permissions and definitions, and Redis ACL rules."""
