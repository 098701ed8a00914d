# machine.sh is PID 1 of a simulated Kubernetes machine that runs in its own namespaces. It executes each line of its
# standard input. At EOF it exits, and the kernel removes all other processes and mounts.
set -e
[ $$ = 1 ]
mount -t proc proc /proc
hostname node
ip link set lo up
ip address add 10.0.0.5/32 dev lo
ip route add 10.96.0.0/24 dev lo src 10.0.0.5 # the Service network; there is no route to the outside
printf '127.0.0.1 localhost\n10.0.0.5 node\n' >hosts
printf 'nameserver 10.0.0.5\nsearch cluster.local\noptions ndots:5\n' >resolv.conf
mount --bind hosts /etc/hosts
mount --bind resolv.conf /etc/resolv.conf
mkdir log

start() { { "$@" >"log/$1.log" 2>&1 </dev/null || echo "$1" >>ended; } & }

api_server() {
	start etcd --data-dir=etcd --unsafe-no-fsync
	# The watch cache needs a newer etcd than Debian 12 has.
	start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --watch-cache=false --advertise-address=10.0.0.5 \
		--service-cluster-ip-range=10.96.0.0/24 --tls-cert-file=node.pem --tls-private-key-file=node-key.pem \
		--token-auth-file=tokens.csv --authorization-mode=RBAC --service-account-issuer=https://kubernetes.default.svc \
		--service-account-key-file=node.pem --service-account-signing-key-file=node-key.pem
}

# pods starts the components that run pods. Its arguments are the cgroup v1 hierarchies.
pods() {
	mkdir lib
	mount --bind lib /var/lib # kubelet, containerd and CNI use hard-coded paths
	install -D pods.conflist /var/lib/cni-config/pods.conflist
	mount --bind log /var/log
	mount -t tmpfs tmpfs /run
	mount -t tmpfs tmpfs /sys/fs/cgroup
	for hierarchy; do
		dir=/sys/fs/cgroup/${hierarchy#name=}
		mkdir "$dir"
		mount -t cgroup -o "$hierarchy" cgroup "$dir" # the mount's root is this machine's cgroup
		mkdir "$dir/pods"
	done
	echo 1 >/proc/sys/net/ipv4/ip_forward
	# kubelet requires these kernel-wide settings. Show it copies, so that it cannot change the host's settings.
	mount --bind -o ro /proc/sys /proc/sys
	for setting in kernel/panic=10 kernel/panic_on_oops=1 vm/overcommit_memory=1 vm/panic_on_oom=0 \
		kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
		copy=$(mktemp -p /run)
		echo "${setting#*=}" >"$copy"
		mount --bind -o ro "$copy" "/proc/sys/${setting%=*}"
	done
	mount -o remount,bind,ro /sys
	mount --make-rshared / # share mounts with the pods; they were made private before this script started

	start containerd --config=containerd.toml
	start kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --root-ca-file=ca.crt \
		--service-account-private-key-file=node-key.pem --flex-volume-plugin-dir=/var/lib/kubelet/plugins-flex
	start kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
	start kubelet --kubeconfig=kubeconfig --config=kubelet.yaml --node-ip=10.0.0.5
}

# services starts kube-proxy, which requires nft. Call it after pods.
services() {
	start kube-proxy --kubeconfig=kubeconfig --proxy-mode=nftables --cluster-cidr=10.244.0.0/24 --oom-score-adj=0 \
		--conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
	start coredns -conf Corefile
}

# Read through head, because a shell reaps orphaned container processes while it waits for a child, but not in read.
while head -n 1 >line && read -r line <line; do
	$line
	echo done
done
