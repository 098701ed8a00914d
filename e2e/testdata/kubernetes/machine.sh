# machine.sh: process 1 of a machine with Kubernetes, in namespaces of its own. It runs the lines that it reads.
# When its input ends, the kernel ends all other processes and mounts with it.
set -e
[ $$ = 1 ]
mount -t proc proc /proc
hostname node
ip link set lo up
ip address add 10.0.0.5/32 dev lo
ip route add 10.96.0.0/24 dev lo src 10.0.0.5 # Services. No route leads out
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

# Arguments: the hierarchies of cgroup v1.
pods() {
	mkdir lib
	mount --bind lib /var/lib # kubelet, containerd and CNI have fixed paths
	install -D pods.conflist /var/lib/cni-config/pods.conflist
	mount --bind log /var/log
	mount -t tmpfs tmpfs /run
	mount -t tmpfs tmpfs /sys/fs/cgroup
	for hierarchy; do
		dir=/sys/fs/cgroup/${hierarchy#name=}
		mkdir "$dir"
		mount -t cgroup -o "$hierarchy" cgroup "$dir" # its root is the cgroup of this machine
		mkdir "$dir/pods"
	done
	echo 1 >/proc/sys/net/ipv4/ip_forward
	# kubelet wants these values for the whole kernel. It sees copies, and can change nothing.
	mount --bind -o ro /proc/sys /proc/sys
	for setting in kernel/panic=10 kernel/panic_on_oops=1 vm/overcommit_memory=1 vm/panic_on_oom=0 \
		kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
		copy=$(mktemp -p /run)
		echo "${setting#*=}" >"$copy"
		mount --bind -o ro "$copy" "/proc/sys/${setting%=*}"
	done
	mount -o remount,bind,ro /sys
	mount --make-rshared / # with the pods; the mounts were made private before this script began

	start containerd --config=containerd.toml
	start kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --root-ca-file=ca.crt \
		--service-account-private-key-file=node-key.pem --flex-volume-plugin-dir=/var/lib/kubelet/plugins-flex
	start kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
	start kubelet --kubeconfig=kubeconfig --config=kubelet.yaml --node-ip=10.0.0.5
}

# After pods. It needs nft.
services() {
	start kube-proxy --kubeconfig=kubeconfig --proxy-mode=nftables --cluster-cidr=10.244.0.0/24 --oom-score-adj=0 \
		--conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
	start coredns -conf Corefile
}

# A shell that waits for a child also collects the orphans of containers; one that reads does not.
while head -n 1 >line && read -r line <line; do
	$line
	echo done
done
