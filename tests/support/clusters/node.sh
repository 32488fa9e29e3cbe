#!/usr/bin/env bash
# Process 1 of a node, in namespaces of its own: node.sh FOLDER NAME ADDRESS GATEWAY CLUSTER_NETWORK
set -euo pipefail
cd "$1"
name=$2 address=$3 gateway=$4 network=$5

until ip link show eth0 >/dev/null 2>&1; do sleep 0.1; done
ip link set lo up
ip address add "$address/32" dev eth0
ip link set eth0 up
ip route add default via "$gateway" dev eth0 onlink
echo 1 >/proc/sys/net/ipv4/ip_forward
hostname "$name"

mount --bind lib /var/lib
mount --bind log /var/log
mount -t tmpfs tmpfs /run
# The kubelet would set these for the whole machine, so it gets plain files that have its values.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    echo "${setting#*=}" >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/${setting%=*}"
done
mount --make-rshared /
iptables -t nat -A POSTROUTING -s "$network" ! -d "$network" -j MASQUERADE

containerd --config containerd.toml >>containerd.log 2>&1 &
until [[ -S /run/containerd/containerd.sock ]]; do sleep 0.1; done
kubelet --config kubelet.json --kubeconfig ../kubeconfig --node-ip "$address" >>kubelet.log 2>&1 &
kube-proxy --kubeconfig ../kubeconfig --cluster-cidr "$network" --oom-score-adj=0 --conntrack-max-per-core=0 \
    --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0 >>kube-proxy.log 2>&1 &
wait -n
