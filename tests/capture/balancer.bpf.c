// A socket-level load balancer, like Cilium's or Calico's. It replaces a cluster IP in connect(), and fails the call
// with EPERM if the Service has no pod.
#include <linux/bpf.h>
#include <linux/errno.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#define REJECT 0
#define ALLOW 1

// An IPv4 address is stored as ::ffff:a.b.c.d.
struct address {
    __u32 ip[4];
};

// Each cluster IP's pod, or the address :: if it has none.
struct {
    __uint(type, BPF_MAP_TYPE_HASH);
    __uint(max_entries, 64);
    __type(key, struct address);
    __type(value, struct address);
} services SEC(".maps");

SEC("cgroup/connect4")
int balance4(struct bpf_sock_addr *ctx) {
    struct address service = {{0, 0, bpf_htonl(0xffff), ctx->user_ip4}};
    struct address *pod = bpf_map_lookup_elem(&services, &service);
    if (!pod) return ALLOW;
    if (!pod->ip[3]) return REJECT;
    ctx->user_ip4 = pod->ip[3];
    return ALLOW;
}

// Before version 1.17, Cilium applies a Service to UDP too, and so to the sidecar's commands for its nftables rules.
SEC("cgroup/sendmsg4")
int reject4(struct bpf_sock_addr *ctx) {
    struct address service = {{0, 0, bpf_htonl(0xffff), ctx->user_ip4}};
    struct address *pod = bpf_map_lookup_elem(&services, &service);
    if (!pod || pod->ip[3]) return ALLOW;
    bpf_set_retval(-EHOSTUNREACH);
    return REJECT;
}

SEC("cgroup/connect6")
int balance6(struct bpf_sock_addr *ctx) {
    struct address service = {{ctx->user_ip6[0], ctx->user_ip6[1], ctx->user_ip6[2], ctx->user_ip6[3]}};
    struct address *pod = bpf_map_lookup_elem(&services, &service);
    if (!pod) return ALLOW;
    if (!pod->ip[3]) return REJECT;
    ctx->user_ip6[0] = pod->ip[0];
    ctx->user_ip6[1] = pod->ip[1];
    ctx->user_ip6[2] = pod->ip[2];
    ctx->user_ip6[3] = pod->ip[3];
    return ALLOW;
}
