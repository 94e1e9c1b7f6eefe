#!/usr/bin/env bash
# A real one-node Kubernetes with running pods, for tests and benchmarks. It needs root, openssl, iproute2 and
# util-linux 2.38 or later, but no registry and no network. `make container-tools` fetches the other programs.
#
#   node.sh up                      starts the node, and returns when pods can run
#   node.sh hold                    does the same, prints "ready", and removes the node when standard input is closed
#   node.sh run COMMAND…            runs a command on the node, with kubectl, helm, ctr and etcdctl set up
#   node.sh image NAME ROOT CONFIG  imports the directory ROOT as an image; CONFIG is the JSON of the image's
#                                   configuration, such as '{"Entrypoint":["/usr/bin/quorate"]}'
#   node.sh volumes N               adds N empty PersistentVolumes, in $STATE/volumes
#   node.sh down                    ends the node's processes, and removes its cgroup and $STATE
#
#   STATE       absolute path of a directory that does not exist yet, and is not under /etc, /run, /var/lib or /var/log
#   DNS_TTL     seconds for which the cluster's DNS caches answers (default 30, as with kubeadm)
#   IP_VERSION  4 (the default) or 6, for the addresses of the node, its pods and its Services
#
# The node has its own network, mount, PID, IPC, UTS and cgroup namespaces, and no route to anything else. It sees one
# empty version 2 cgroup without controllers, so resource limits are not enforced. Apart from the network's settings,
# /proc/sys is read-only, and so is /sys. Changes to /etc, /run, /var/lib and /var/log stay on the node. The node's
# address is 10.244.0.1 or fd00:244::1, and its logs are in $STATE/log.
#
# Exit codes: 0 on success, 3 if this machine cannot run the node, 1 for other failures.
set -euo pipefail
: "${STATE:?}"
self=$(readlink -f "$0")
target=${self%/tests/containers/*}/target
tools=$target/tools
if [ "${IP_VERSION:=4}" = 6 ]; then
    node=fd00:244::1 node_host="[fd00:244::1]" pods=fd00:244::/64 services=fd00:96::/112 api_service=fd00:96::1
else
    node=10.244.0.1 node_host=10.244.0.1 pods=10.244.0.0/16 services=10.96.0.0/24 api_service=10.96.0.1
fi

say() { printf 'node: %s\n' "$*" >&2; }
unsupported() { say "$*"; exit 3; }

last_lines() { tail -n 5 "$STATE"/log/*.log >&2; }

# within SECONDS WHAT COMMAND…: repeats the command until it succeeds.
within() {
    local end=$((SECONDS + $1)) what=$2
    shift 2
    until "$@" >"$STATE/log/last.log" 2>&1; do
        [ ! -e "$STATE/exited" ] || { say "$(head -n 1 "$STATE/exited") has exited"; last_lines; return 1; }
        ((SECONDS < end)) || { say "gave up waiting for $what"; last_lines; return 1; }
        sleep 0.5
    done
}

is_up() { [ -s "$STATE/pid" ] && grep -qsx "$(<"$STATE/pid")" "$(<"$STATE/cgroup")/node/cgroup.procs"; }

# Moves this process into the node's cgroup, and replaces it with a command that has only the node's environment.
exec_in_cgroup() {
    local environment
    mapfile -t environment <"$STATE/environment"
    echo $BASHPID >"$(<"$STATE/cgroup")/node/cgroup.procs"
    exec env -i "${environment[@]}" "$@"
}

run() {
    is_up || { say 'the node is not running'; return 1; }
    (exec_in_cgroup nsenter --target "$(<"$STATE/pid")" --net --mount --pid --uts --ipc --cgroup --wdns="$PWD" "$@")
}

image() {
    local name=$1 root=$2 config=$3 work digest
    work=$(mktemp -d "$STATE/image.XXXXXX")
    tar -C "$root" --numeric-owner -cf "$work/layer.tar" .
    digest=$(sha256sum "$work/layer.tar" | cut -d' ' -f1)
    printf '{"architecture":"%s","os":"linux","config":%s,"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
        "$(dpkg --print-architecture)" "$config" "$digest" >"$work/config.json"
    [[ $name == *:* ]] || name=$name:latest
    printf '[{"Config":"config.json","RepoTags":["%s"],"Layers":["layer.tar"]}]' "$name" >"$work/manifest.json"
    tar -C "$work" -cf - manifest.json config.json layer.tar | run ctr images import - >/dev/null
    rm -rf "$work"
}

# The volumes are of the type "local", because the kubelet applies fsGroup to those but not to hostPath volumes.
volumes() {
    local directory name
    for _ in $(seq "$1"); do
        directory=$(mktemp -d "$STATE/volumes/XXXXXX")
        chmod 755 "$directory"
        mkdir -m 700 "$directory/lost+found"
        name=$(basename "$directory" | sha256sum | cut -c1-8)
        cat <<VOLUME
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$name}
spec:
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: "$directory"}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
VOLUME
    done | run kubectl create -f - >/dev/null
}

configure_kubernetes() {
    cd "$STATE"
    openssl ecparam -name prime256v1 -genkey -noout -out sa.key
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=kubernetes \
        -addext "subjectAltName=IP:$node,IP:$api_service" -keyout tls.key -out tls.crt 2>/dev/null
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,1,system:masters" >tokens.csv
    cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: c
clusters: [{name: c, cluster: {server: "https://$node_host:6443", certificate-authority: "$STATE/tls.crt"}}]
users: [{name: u, user: {token: "$token"}}]
contexts: [{name: c, context: {cluster: c, user: u}}]
END
    chmod 600 kubeconfig tokens.csv
    cat >containerd.toml <<END
version = 2
root = "$STATE/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs",
  "io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "pause:latest"
  disable_cgroup = true
  disable_apparmor = true
  restrict_oom_score_adj = true
  cni = {bin_dir = "$tools/containerd", conf_dir = "$STATE/cni"}
END
    # host-local hands out addresses in turn, so a new pod never gets the address of the one that it replaces.
    cat >cni/10-pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": {"type": "host-local", "ranges": [[{"subnet": "$pods", "gateway": "$node"}]]}}]}
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
clusterDNS: ["$node"]
clusterDomain: cluster.local
resolvConf: ""
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
evictionHard: {nodefs.available: "0%"}
imageGCHighThresholdPercent: 100
volumePluginDir: $STATE/plugins
crashLoopBackOff: {maxContainerRestartPeriod: 10s}
featureGates: {KubeletCrashLoopBackOffMax: true}
END
    cat >Corefile <<END
cluster.local in-addr.arpa ip6.arpa {
    bind $node
    errors
    kubernetes cluster.local in-addr.arpa ip6.arpa {
        kubeconfig $STATE/kubeconfig c
        pods insecure
        ttl ${DNS_TTL:-30}
    }
    cache ${DNS_TTL:-30}
}
. {
    bind $node
    template ANY ANY {
        rcode NXDOMAIN
    }
}
END
}

isolate() {
    hostname node
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    # The kubelet insists on these values, so it is shown ordinary files instead of the machine's settings.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${setting#*=}" >"sysctl/${setting##*/}"
        mount --bind "sysctl/${setting##*/}" "/proc/sys/${setting%=*}"
    done
    mount -t sysfs -o ro sysfs /sys
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mount --bind /dev/null /dev/kmsg
    mount -t tmpfs -o mode=755 tmpfs /run
    mount --bind var-lib /var/lib
    mount --bind log /var/log
    mount -t overlay -o "lowerdir=/etc,upperdir=$STATE/etc/upper,workdir=$STATE/etc/work" overlay /etc
    rm -f /etc/resolv.conf
    printf 'nameserver %s\nsearch cluster.local\noptions ndots:3\n' "$node" >/etc/resolv.conf
    mount --make-rshared /
    ip link set lo up
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
    if [ "$IP_VERSION" = 6 ]; then
        echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
        echo 1 >/proc/sys/net/bridge/bridge-nf-call-ip6tables
    fi
}

start() { { "$@" >"log/$1.log" 2>&1 || true; echo "$1" >>exited; } & }

start_kubernetes() {
    ip link add pods address 02:00:00:00:00:01 type bridge
    if [ "$IP_VERSION" = 6 ]; then
        ip address add "$node/64" dev pods nodad
    else
        ip address add "$node/16" dev pods
    fi
    ip link set pods up
    ip "-$IP_VERSION" route add default dev pods src "$node"

    start containerd --config containerd.toml
    start etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:12379 \
        --advertise-client-urls http://127.0.0.1:12379 --listen-peer-urls http://127.0.0.1:12380
    start kube-apiserver --etcd-servers=http://127.0.0.1:12379 --bind-address=$node --advertise-address=$node \
        --tls-cert-file=tls.crt --tls-private-key-file=tls.key --token-auth-file=tokens.csv --authorization-mode=RBAC \
        --service-cluster-ip-range=$services --service-account-issuer=https://kubernetes.default.svc \
        --service-account-key-file=sa.key --service-account-signing-key-file=sa.key \
        --kubelet-preferred-address-types=InternalIP
    within 120 'the API server' kubectl get --raw /readyz
    start kube-controller-manager --kubeconfig=kubeconfig --secure-port=0 --leader-elect=false --root-ca-file=tls.crt \
        --service-account-private-key-file=sa.key --controllers='*,-node-lifecycle-controller' \
        --flex-volume-plugin-dir="$STATE/plugins" --pvclaimbinder-sync-period=2s
    # The scheduler can miss that a claim has just been bound, and by default retries such a pod after five minutes.
    start kube-scheduler --kubeconfig=kubeconfig --secure-port=0 --leader-elect=false \
        --pod-max-in-unschedulable-pods-duration=10s
    start kubelet --config=kubelet.yaml --kubeconfig=kubeconfig --node-ip=$node
    start kube-proxy --kubeconfig=kubeconfig --proxy-mode=nftables --cluster-cidr=$pods --oom-score-adj=0 \
        --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
    start coredns -conf Corefile
}

# Runs as PID 1 of the node. When it ends, the kernel ends every other process and drops the mounts and the network.
init() {
    cd "$STATE"
    trap 'echo init >>exited' EXIT
    isolate
    touch isolated
    start_kubernetes
    while :; do sleep 3600 & wait $! || true; done
}

wait_for_kubernetes() {
    local root=$STATE/pause
    install -D "$tools/containerd/busybox" "$root/bin/sleep"
    within 60 containerd run ctr version
    image pause "$root" '{"Entrypoint":["/bin/sleep","infinity"],"User":"65535"}'

    within 240 'the node' run kubectl wait --timeout=1s --for=condition=Ready node/node
    # Without the node lifecycle controller, nothing else removes this taint.
    run kubectl taint node node node.kubernetes.io/not-ready- >/dev/null 2>&1 || true
    within 120 'the controllers' run kubectl get serviceaccount/default configmap/kube-root-ca.crt
    within 120 DNS run getent hosts kubernetes.default.svc.cluster.local
}

record_pid() { pgrep -P "$1" >"$STATE/pid"; }

up() {
    local hierarchy cgroup
    hierarchy=$(findmnt -n -t cgroup2 -o TARGET | head -n 1) || true
    [ "$(id -u)" = 0 ] || unsupported 'a node for containers needs root'
    [ -n "$hierarchy" ] || unsupported 'a node for containers needs a version 2 cgroup hierarchy'
    unshare --net --mount --pid --fork --cgroup true || unsupported 'cannot create namespaces'
    [ "$IP_VERSION" = 4 ] || [ -d /proc/sys/net/ipv6 ] || unsupported 'this kernel has no IPv6'
    mkdir "$STATE"
    mkdir -p "$STATE"/{cni,log,plugins,sysctl,var-lib,volumes,etc/upper,etc/work}
    cgroup=$hierarchy$(sed -n 's/^0:://p' /proc/self/cgroup)/quorate-test-node.$$
    mkdir "$cgroup" "$cgroup/node" || { rm -rf "$STATE"; unsupported 'cannot create a cgroup'; }
    echo "$cgroup" >"$STATE/cgroup"
    cat >"$STATE/environment" <<END
PATH=$(printf '%s:' "$tools"/{kubernetes/bin,helm/bin,cluster-dns/bin,containerd} "$target/etcd/3.6")/usr/sbin:/usr/bin:/sbin:/bin
HOME=$STATE
STATE=$STATE
IP_VERSION=$IP_VERSION
KUBECONFIG=$STATE/kubeconfig
CONTAINERD_NAMESPACE=k8s.io
LD_LIBRARY_PATH=$tools/containerd/lib
AWS_EC2_METADATA_DISABLED=true
END
    (configure_kubernetes)
    exec_in_cgroup setsid unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc \
        --propagation private bash "$self" init </dev/null >"$STATE/log/init.log" 2>&1 &
    within 60 'the first process' record_pid $!
    within 60 'the mounts' test -e "$STATE/isolated"
    wait_for_kubernetes
}

# Standard input is closed however the caller ends, so even a test that is killed leaves no node behind.
hold() {
    [ ! -e "$STATE" ] || { say "$STATE exists already"; return 1; }
    trap down EXIT
    up
    echo ready
    cat >/dev/null
}

down() {
    [ -e "$STATE/cgroup" ] || return 0
    local cgroup
    cgroup=$(<"$STATE/cgroup")
    if [ -d "$cgroup" ]; then
        ! is_up || kill -KILL "$(<"$STATE/pid")"
        rm -f "$STATE/exited"
        within 30 'the processes to end' grep -qx 'populated 0' "$cgroup/cgroup.events"
        find "$cgroup" -depth -type d -exec rmdir {} +
    fi
    rm -rf --one-file-system "$STATE"
}

case ${1:-} in
    up | hold | run | image | volumes | down) "$@" ;;
    init) [ $$ = 1 ] && init ;;
    *) say 'usage: node.sh up | hold | run COMMAND… | image NAME ROOT CONFIG | volumes N | down'; exit 1 ;;
esac
