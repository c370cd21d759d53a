# The readiness probe of a RabbitMQ node: it accepts clients, and is connected to a majority of the `replicas` nodes.
# The input is /proc/net/tcp and tcp6. A CLI tool would start an Erlang VM each time, and time out on a busy node.
BEGIN {
  ESTABLISHED = "01"
  LISTENING = "0A"
  AMQPS_PORT = sprintf("%04X", 5671)
  INTER_NODE_PORT = sprintf("%04X", 25672)
  nodes = 1
}
{
  split($2, local, ":")
  split($3, remote, ":")
}
$4 == LISTENING && local[2] == AMQPS_PORT { is_listening = 1 }
$4 == ESTABLISHED && (local[2] == INTER_NODE_PORT || remote[2] == INTER_NODE_PORT) {
  # A CLI tool in this pod is not a peer. Appending "" keeps awk from reading an address such as 0E010064 as a number.
  if (remote[1] "" != local[1] "" && !seen[remote[1]]++) nodes++
}
END {
  printf "accepts clients: %s; connected nodes: %d of %d\n", is_listening ? "yes" : "no", nodes, replicas
  exit !(is_listening && 2 * nodes > replicas)
}
