// The eBPF programs for capture behind a socket-level load balancer (docs/internals/capture.md).
//
// They are attached to the parent cgroup of a node's pods. The kernel runs a cgroup's programs before those of its
// ancestors, so they see a cluster IP before a load balancer on the root cgroup replaces it.
//
// A change to a map's layout needs a new name for the map, because an upgrade reuses the maps by name.
#include <stdbool.h>
#include <linux/bpf.h>
#include <linux/in.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#define ALLOW 1

// These must match sidecar/meshq_sidecar/capture/ebpf.py.
#define CAPTURE_PORT 3603
#define SIDECAR_PRIORITY 5
#define MAX_DESTINATIONS_PER_POD 8192
enum command { ADD = 1, ADD_CLOSED = 3, REMOVE = 5 };
enum reply { DONE = CAPTURE_PORT, FULL };

#define MAX_PODS 4096
#define MAX_DESTINATIONS (128 * MAX_DESTINATIONS_PER_POD)  // a node has at most 110 pods by default
#define MAX_CGROUP_DEPTH 16

#define TCP_FLAG_SYN 0x02
#define OPTION_KIND 254  // experimental, with a two-byte identifier (RFC 6994)
#define OPTION_ID bpf_htons(0x6d71)
#define OPTION_HEADER_BYTES 4

#define IPV4_MAPPED bpf_htonl(0xffff)
#define IPV4_LOOPBACK bpf_htonl(INADDR_LOOPBACK)

// An address and a port in network byte order. An IPv4 address is stored as ::ffff:a.b.c.d.
struct endpoint {
    __u32 ip[4];
    __u16 port;
    __u16 padding;
};

// A pod is identified by its cgroup. A pod can create or share network namespaces, but not pod cgroups.
struct destination {
    __u64 pod;
    struct endpoint endpoint;
    __u32 padding;
};

struct redirect {
    __u64 network;  // the sidecar's network namespace, because a nested one cannot reach its port
    __u64 fails_closed;
};

struct tcp_option {
    __u8 kind;
    __u8 length;
    __u16 id;
    struct endpoint endpoint;
};

// The cgroups whose children are pods. The agent writes them.
struct {
    __uint(type, BPF_MAP_TYPE_HASH);
    __uint(max_entries, 16);
    __type(key, __u64);
    __type(value, __u8);
} pod_parents SEC(".maps");

// The number of each pod's entries in `destinations`. The agent deletes an ended pod from both maps.
struct {
    __uint(type, BPF_MAP_TYPE_HASH);
    __uint(max_entries, MAX_PODS);
    __type(key, __u64);
    __type(value, __u64);
} pods SEC(".maps");

struct {
    __uint(type, BPF_MAP_TYPE_HASH);
    __uint(map_flags, BPF_F_NO_PREALLOC);
    __uint(max_entries, MAX_DESTINATIONS);
    __type(key, struct destination);
    __type(value, struct redirect);
} destinations SEC(".maps");

// The original destination of a redirected connection, on both of its sockets. It is freed with the socket.
struct {
    __uint(type, BPF_MAP_TYPE_SK_STORAGE);
    __uint(map_flags, BPF_F_NO_PREALLOC);
    __type(key, int);
    __type(value, struct endpoint);
} originals SEC(".maps");

// --- the original destination -----------------------------------------------------------------------------------------

// Adds the original destination to the app's segments until the sidecar's end of the connection exists. A SYN has no
// room for it.
static __always_inline void write_option(struct bpf_sock_ops *ctx, struct endpoint *original) {
    if (ctx->bytes_acked > 1 || ctx->bytes_received) {  // the SYN counts as one byte
        bpf_sock_ops_cb_flags_set(ctx, ctx->bpf_sock_ops_cb_flags & ~BPF_SOCK_OPS_WRITE_HDR_OPT_CB_FLAG);
        return;
    }
    if (ctx->skb_tcp_flags & TCP_FLAG_SYN) return;
    struct tcp_option option = {OPTION_KIND, sizeof option, OPTION_ID, *original};
    if (ctx->op == BPF_SOCK_OPS_HDR_OPT_LEN_CB)
        bpf_reserve_hdr_opt(ctx, sizeof option, 0);
    else
        bpf_store_hdr_opt(ctx, &option, sizeof option, 0);
}

// Copies the original destination to the sidecar's socket, because the app may close its own before the sidecar accepts.
// A TCP option carries the address, so that connections need no entries in a map that all pods share.
SEC("sockops")
int meshq_sockops(struct bpf_sock_ops *ctx) {
    struct bpf_sock *sk = ctx->sk;
    if (!sk) return ALLOW;
    if (ctx->op == BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB && ctx->local_port == CAPTURE_PORT) {
        struct tcp_option option = {};  // a constant initializer needs a .rodata section, which old kernels reject
        option.kind = OPTION_KIND;
        option.length = OPTION_HEADER_BYTES;
        option.id = OPTION_ID;
        if (bpf_load_hdr_opt(ctx, &option, sizeof option, 0) == sizeof option)
            bpf_sk_storage_get(&originals, sk, &option.endpoint, BPF_SK_STORAGE_GET_F_CREATE);
        return ALLOW;
    }
    struct endpoint *original = bpf_sk_storage_get(&originals, sk, 0, 0);
    if (!original) return ALLOW;
    if (ctx->op == BPF_SOCK_OPS_TCP_CONNECT_CB)
        bpf_sock_ops_cb_flags_set(ctx, ctx->bpf_sock_ops_cb_flags | BPF_SOCK_OPS_WRITE_HDR_OPT_CB_FLAG);
    if (ctx->op == BPF_SOCK_OPS_HDR_OPT_LEN_CB || ctx->op == BPF_SOCK_OPS_WRITE_HDR_OPT_CB) write_option(ctx, original);
    return ALLOW;
}

// getpeername() always returns the original destination to the app. The sidecar asks for it with SO_PRIORITY.
static __always_inline struct endpoint *get_reported_peer(struct bpf_sock_addr *ctx) {
    struct bpf_sock *sk = ctx->sk;
    if (sk->src_port == CAPTURE_PORT && sk->priority != SIDECAR_PRIORITY) return 0;
    return bpf_sk_storage_get(&originals, sk, 0, 0);
}

static __always_inline void set_ipv4(struct bpf_sock_addr *ctx, struct endpoint *endpoint) {
    ctx->user_ip4 = endpoint->ip[3];
    ctx->user_port = endpoint->port;
}

static __always_inline void set_ipv6(struct bpf_sock_addr *ctx, struct endpoint *endpoint) {
    ctx->user_ip6[0] = endpoint->ip[0];
    ctx->user_ip6[1] = endpoint->ip[1];
    ctx->user_ip6[2] = endpoint->ip[2];
    ctx->user_ip6[3] = endpoint->ip[3];
    ctx->user_port = endpoint->port;
}

SEC("cgroup/getpeername4")
int meshq_peer4(struct bpf_sock_addr *ctx) {
    struct endpoint *peer = get_reported_peer(ctx);
    if (peer) set_ipv4(ctx, peer);
    return ALLOW;
}

SEC("cgroup/getpeername6")
int meshq_peer6(struct bpf_sock_addr *ctx) {
    struct endpoint *peer = get_reported_peer(ctx);
    if (peer) set_ipv6(ctx, peer);
    return ALLOW;
}

// --- commands and redirects -------------------------------------------------------------------------------------------

// Returns the cgroup ID of the calling process's pod, or 0. Its depth depends on the node and on the pod's QoS class.
static __always_inline __u64 get_current_pod(void) {
    __u64 pod = 0;
    __u64 parent = bpf_get_current_ancestor_cgroup_id(0);
    for (int level = 1; level <= MAX_CGROUP_DEPTH && parent; level++) {
        __u64 child = bpf_get_current_ancestor_cgroup_id(level);
        if (bpf_map_lookup_elem(&pod_parents, &parent)) pod = child;
        parent = child;
    }
    return pod;
}

static __always_inline enum reply add_destination(struct destination *destination, struct redirect *redirect) {
    struct redirect *existing = bpf_map_lookup_elem(&destinations, destination);
    if (existing) {
        *existing = *redirect;
        return DONE;
    }
    __u64 zero = 0;
    bpf_map_update_elem(&pods, &destination->pod, &zero, BPF_NOEXIST);
    __u64 *count = bpf_map_lookup_elem(&pods, &destination->pod);
    if (!count || *count >= MAX_DESTINATIONS_PER_POD) return FULL;
    if (bpf_map_update_elem(&destinations, destination, redirect, BPF_NOEXIST)) return FULL;
    __sync_fetch_and_add(count, 1);
    return DONE;
}

static __always_inline enum reply remove_destination(struct destination *destination) {
    __u64 *count = bpf_map_lookup_elem(&pods, &destination->pod);
    if (count && !bpf_map_delete_elem(&destinations, destination)) __sync_fetch_and_add(count, -1);
    return DONE;
}

static __always_inline bool is_sidecar_listening(struct bpf_sock_addr *ctx) {
    struct bpf_sock_tuple tuple = {.ipv4 = {.daddr = IPV4_LOOPBACK, .dport = bpf_htons(CAPTURE_PORT)}};
    struct bpf_sock *listener = bpf_sk_lookup_tcp(ctx, &tuple, sizeof tuple.ipv4, BPF_F_CURRENT_NETNS, 0);
    if (!listener) return false;
    bpf_sk_release(listener);
    return true;
}

static __always_inline bool should_redirect(struct bpf_sock_addr *ctx, struct destination *destination) {
    if (ctx->sk->priority == SIDECAR_PRIORITY) return false;  // the sidecar passes a call through
    struct redirect *redirect = bpf_map_lookup_elem(&destinations, destination);
    if (!redirect || redirect->network != bpf_get_netns_cookie(ctx)) return false;
    return redirect->fails_closed || is_sidecar_listening(ctx);
}

// Handles a connect() to `endpoint`. Returns the loopback port to connect to instead, or 0.
//
// The sidecar sends a command by connecting a UDP socket from its own port, with the command as SO_PRIORITY. No packet
// results, and the port that the socket is then connected to is the reply.
static __always_inline __u16 choose_port(struct bpf_sock_addr *ctx, struct endpoint *endpoint) {
    struct bpf_sock *sk = ctx->sk;
    __u32 command = sk->priority;
    bool is_tcp = ctx->protocol == IPPROTO_TCP;
    if (!is_tcp && sk->src_port != CAPTURE_PORT) return 0;
    struct destination destination = {.pod = get_current_pod(), .endpoint = *endpoint};
    if (!destination.pod) return 0;
    if (is_tcp) {
        bpf_sk_storage_delete(&originals, sk);  // a socket can connect again after a failure
        if (!should_redirect(ctx, &destination)) return 0;
        bpf_sk_storage_get(&originals, sk, &destination.endpoint, BPF_SK_STORAGE_GET_F_CREATE);
        return CAPTURE_PORT;
    }
    if (command == REMOVE) return remove_destination(&destination);
    if (command != ADD && command != ADD_CLOSED) return 0;
    struct redirect redirect = {.network = bpf_get_netns_cookie(ctx), .fails_closed = command == ADD_CLOSED};
    return add_destination(&destination, &redirect);
}

static __always_inline struct endpoint get_loopback(struct endpoint *endpoint, __u16 port) {
    if (!endpoint->ip[0] && !endpoint->ip[1] && endpoint->ip[2] == IPV4_MAPPED)
        return (struct endpoint){{0, 0, IPV4_MAPPED, IPV4_LOOPBACK}, bpf_htons(port), 0};
    return (struct endpoint){{0, 0, 0, bpf_htonl(1)}, bpf_htons(port), 0};
}

SEC("cgroup/connect4")
int meshq_connect4(struct bpf_sock_addr *ctx) {
    struct endpoint endpoint = {{0, 0, IPV4_MAPPED, ctx->user_ip4}, ctx->user_port, 0};
    __u16 port = choose_port(ctx, &endpoint);
    if (!port) return ALLOW;
    struct endpoint loopback = get_loopback(&endpoint, port);
    set_ipv4(ctx, &loopback);
    return ALLOW;
}

SEC("cgroup/connect6")
int meshq_connect6(struct bpf_sock_addr *ctx) {
    struct endpoint endpoint = {{ctx->user_ip6[0], ctx->user_ip6[1], ctx->user_ip6[2], ctx->user_ip6[3]}, ctx->user_port, 0};
    __u16 port = choose_port(ctx, &endpoint);
    if (!port) return ALLOW;
    struct endpoint loopback = get_loopback(&endpoint, port);
    set_ipv6(ctx, &loopback);
    return ALLOW;
}
