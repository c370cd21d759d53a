#!/bin/sh
# The commands of the bundled Redis's containers. With three pods, only the Sentinels choose the primary, and this script
# follows their choice. It must work with the images of Valkey, and of Redis 7 and later.
#
# REDISCLI_AUTH  The administrator's password, which redis-cli reads too. It must never be on a command line.
# MEMBERS        With three pods, the host names of their Services.
# SELF           This pod's entry in MEMBERS.
set -eu

# How long a restarted primary waits for a replica to replace it. That allows for two elections with a split vote.
FAILOVER_WAIT_SECONDS=30
# How long a restarted replica waits for the primary, whose pod may have to move to another node.
PRIMARY_WAIT_SECONDS=120

fail() {
  echo "$*" >&2
  exit 1
}

has_data() { [ -d /data/appendonlydir ]; }

list_peers() { echo "$MEMBERS" | tr ' ' '\n' | grep -vxF "$SELF"; }

# --- Queries ----------------------------------------------------------------------------------------------------------

# Takes the host, and then redis-cli's arguments. Returns 1 if the connection fails, and more after a timeout.
query() { timeout 3 redis-cli --tls --cacert /tls/ca.crt -h "$@" 2>/dev/null; }

is_primary() { [ "$(query "$1" role | head -n 1)" = master ]; }

# A peer that does not respond in time may be running.
are_peers_stopped() {
  for peer in $(list_peers); do
    status=0
    query "$peer" ping >/dev/null || status=$?
    [ "$status" = 1 ] || return 1
  done
}

# Prints the epoch and the primary of the Sentinels' newest configuration, or nothing unless a majority responds.
read_configuration() {
  {
    for member in $MEMBERS; do
      query "$member" -p 26379 --user admin sentinel master meshq | paste - - |
        awk '{ field[$1] = $2 } END { if (field["ip"]) print field["config-epoch"], field["ip"] }' &
    done
    wait
  } | sort -n | awk '{ newest = $0 } END { if (NR >= 2) print newest }'
}

# --- Files ------------------------------------------------------------------------------------------------------------

# The password is written without quotes into configuration files here, and into the control plane's URL.
check_password() {
  case $REDISCLI_AUTH in
    '' | *[!A-Za-z0-9]*) fail "the password in the Secret meshq-redis is invalid: use only letters and digits" ;;
  esac
}

# Sets the administrator's password, and keeps the users that the controller and `meshq policy` have added. The file is
# replaced in one step, because a full disk would otherwise make Redis start without users, and so without a password.
write_admin_user() {
  touch /data/users.acl
  sed '/^user default /d' /data/users.acl > /data/users.new
  echo "user default on >$REDISCLI_AUTH ~* &* +@all" >> /data/users.new
  mv /data/users.new /data/users.acl
}

# Redis does not replicate users. The controller repairs later differences.
copy_users_from() {
  query "$1" acl list > /data/users.new && grep -q '^user default ' /data/users.new && mv /data/users.new /data/users.acl
}

# A Sentinel blocks while it resolves a name, and then starts no failover for 30 s. So the pod's /etc/hosts has all names.
# The addresses come from the kubelet's variables, because DNS may be down, or have cached those of earlier Services.
write_hosts() {
  echo "127.0.0.1 localhost $SELF" > /hosts/hosts
  for peer in $(list_peers); do
    service=${peer%%.*}
    address=$(printenv "MESHQ_REDIS_${service##*-}_SERVICE_HOST") || fail "the Service $service is missing: install the chart again"
    echo "$address $peer" >> /hosts/hosts
  done
}

# With fixed IDs, a Sentinel that has lost its volume does not count as a fourth one, which would raise the majority.
get_sentinel_id() { printf %s "$1" | sha1sum | cut -c 1-40; }

# Prints the last primary and the epochs that this Sentinel has saved, so that a cold start resumes with that primary.
# Epoch 0 stands for a new installation, epoch 1 for one that has data, and every failover takes a later one.
read_sentinel_state() {
  if ! grep -sE '^sentinel (monitor|config-epoch|leader-epoch|current-epoch) ' /data/sentinel.conf; then
    echo "sentinel monitor meshq ${MEMBERS%% *} 6379 2"
    echo "sentinel config-epoch meshq 0"
    echo "sentinel current-epoch 1"
  fi
}

# Sentinel saves its state in its configuration file. All other settings are renewed at each start.
write_sentinel_config() {
  state=$(read_sentinel_state)
  if has_data; then
    state=$(echo "$state" | sed 's/config-epoch meshq 0$/config-epoch meshq 1/')
  fi
  {
    cat /etc/redis/sentinel.conf
    echo "$state"
    echo "user admin on >$REDISCLI_AUTH ~* &* +@all"
    echo "sentinel sentinel-pass $REDISCLI_AUTH"
    echo "sentinel auth-pass meshq $REDISCLI_AUTH"
    echo "sentinel myid $(get_sentinel_id "$SELF")"
    echo "sentinel announce-ip $SELF"
    for peer in $(list_peers); do
      echo "sentinel known-sentinel meshq $peer 26379 $(get_sentinel_id "$peer")"
    done
    for member in $MEMBERS; do
      echo "$state" | grep -qF "monitor meshq $member " || echo "sentinel known-replica meshq $member 6379"
    done
  } > /data/sentinel.new
  mv /data/sentinel.new /data/sentinel.conf
}

# --- Starting and stopping --------------------------------------------------------------------------------------------

# Takes the epoch and the seconds waited. A restarted primary may have lost its last writes, so a running replica should
# replace it. An empty one would erase the replicas, so it starts only in a new installation.
may_start_as_primary() {
  if has_data; then
    are_peers_stopped || [ "$2" -ge "$FAILOVER_WAIT_SECONDS" ]
  else
    are_peers_stopped && [ "$1" = 0 ]
  fi
}

# Takes the primary and the seconds waited. A restarted replica may have old data, so it must not be elected while the
# primary can still return. An empty one must never be elected, because it would erase the others.
may_start_as_replica() {
  if is_primary "$1"; then
    copy_users_from "$1"
  else
    has_data && [ "$2" -ge "$PRIMARY_WAIT_SECONDS" ]
  fi
}

run_member() {
  echo "masterauth $REDISCLI_AUTH" > /data/masterauth.conf
  set -- /etc/redis/replication.conf --replica-announce-ip "$SELF" "$@"
  started_at=$(date +%s)
  while true; do
    configuration=$(read_configuration)
    epoch=${configuration% *}
    primary=${configuration#* }
    waited=$(($(date +%s) - started_at))
    if [ -z "$configuration" ]; then
      echo "waiting for two Sentinels that accept this pod's password and have a trusted certificate"
    elif [ "$primary" = "$SELF" ]; then
      may_start_as_primary "$epoch" "$waited" && exec redis-server "$@"
      echo "waiting for a replica to replace this pod as the primary"
    else
      may_start_as_replica "$primary" "$waited" && exec redis-server "$@" --replicaof "$primary" 6379
      echo "waiting for the primary $primary"
    fi
    sleep 1
  done
}

run_standalone() {
  if [ -f /data/sentinel.conf ]; then
    fail "this volume belongs to one of three Redis pods, and may have old data: set redis.replicas=3, or delete the volumes"
  fi
  exec redis-server /etc/redis/redis.conf "$@"
}

# Shortens the failover of a primary that is about to stop. A forced failover can choose either replica, so it is safe
# only once writes are paused and both have all data. Otherwise, the Sentinels elect the better one after the stop.
hand_over() {
  is_primary localhost || return 0
  # PUBLISH gives WAIT an offset to wait for. The pause outlasts the pod, and replicas acknowledge once a second.
  synchronized=$(printf '%s\n' multi 'publish hand-over ""' 'client pause 60000 write' exec 'wait 2 1500' |
    query localhost | tail -n 1)
  if [ "$synchronized" = 2 ]; then
    query "$(list_peers | head -n 1)" -p 26379 --user admin sentinel failover meshq
  fi
}

trap 'exit 1' TERM # as a container's first process, the shell would ignore it
command=$1
shift
case $command in
  write-hosts)
    write_hosts
    ;;
  run-standalone)
    check_password
    write_admin_user
    run_standalone "$@"
    ;;
  run-member)
    check_password
    write_admin_user
    run_member "$@"
    ;;
  run-sentinel)
    check_password
    write_sentinel_config
    exec redis-server /data/sentinel.conf --sentinel
    ;;
  is-ready) # a replica is ready once it has the data, so that a drain or a rollout waits for it
    query localhost info replication | grep -qE '^(role:master|master_link_status:up)'
    ;;
  hand-over)
    hand_over
    ;;
  *)
    fail "unknown command: $command"
    ;;
esac
