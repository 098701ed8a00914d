#!/bin/bash
# cloud-init runs this once on each new machine, as root. It installs the package. Then the node creates the mesh, joins it, or
# continues with the disk of the machine that it replaces. If this script fails, /var/log/cloud-init-output.log says why.
set -euo pipefail
export HOME=/root AWS_MAX_ATTEMPTS=10 DEBIAN_FRONTEND=noninteractive
umask 077
data=/var/lib/iapmesh
new=$data/new # secrets of a mesh that this node has created, until they are in Secrets Manager
address=$(hostname -I | cut -d ' ' -f 1)
instance=$(cloud-init query instance_id)

if [ -n "${VOLUME:-}" ]; then
	disk=/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_${VOLUME/-/}
	until [ -b "$disk" ]; do sleep 2; done
	/lib/systemd/systemd-makefs ext4 "$disk" # does nothing if there is a file system
	mkdir -p "$data"
	echo "$disk $data ext4 nofail,x-systemd.device-timeout=5min 0 2" >>/etc/fstab
	mount "$data"
fi

curl -fsSL --retry 10 --retry-all-errors -o /tmp/iapmesh.deb "$PACKAGE_URL"
sha256sum --check --quiet <<<"$PACKAGE_SHA256  /tmp/iapmesh.deb"
chmod 644 /tmp/iapmesh.deb
until apt-get update; do sleep 5; done # a new machine also updates by itself, and then has the lock
apt-get install -y -o DPkg::Lock::Timeout=300 -o Dpkg::Options::=--force-confold awscli /tmp/iapmesh.deb
sed -i "s/INSTANCE/$instance/g; s/ADDRESS/$address/g" /etc/iapmesh/node.yaml

if [ -n "${CREATE_DOMAIN:-}" ] && [ ! -e $data/node ]; then
	# Only if the secret never had a value. Otherwise the mesh exists, and this node has lost its disk: it must join.
	until versions=$(aws secretsmanager describe-secret --secret-id "$JOIN_SECRET" --query 'length(VersionIdsToStages || `[]`)'); do sleep 5; done
	if [ "$versions" = 0 ]; then
		mkdir $new
		iapmesh init --config /etc/iapmesh/node.yaml --trust-domain "$CREATE_DOMAIN" --bootstrap-grants control,aggregator \
			--bootstrap-key-file $new/control --profile-out $new/administrator
	fi
fi
chown -R iapmesh: $data # another machine may have had another user id

key=/etc/credstore/iapmesh-join-key
mkdir -p /etc/credstore
systemctl enable iapmesh
until curl -fs -o /dev/null "http://$address:9464/readyz"; do
	# New nodes wait here until the mesh exists. Others need no key.
	if aws secretsmanager get-secret-value --secret-id "$JOIN_SECRET" --query SecretString --output text >$key || [ -e $data/node ]; then
		systemctl start --no-block iapmesh # if it fails, systemd tries again
	fi
	sleep 5
done
rm -f $key

if [ -d $new ]; then
	store() { aws secretsmanager put-secret-value --secret-id "$1" --secret-string "file://$2" >/dev/null; }
	store "$JOIN_SECRET" $new/control
	store "$ADMINISTRATOR_SECRET" $new/administrator
	export IAPMESH_PROFILE=$new/administrator
	# This node makes the key for proxies, stores it, and replaces it every week.
	iapmesh describe key proxies >/dev/null 2>&1 || iapmesh key issue --name proxies --grant proxy --max-uses 0 --ttl 30d --key-out $new/proxies
	iapmesh key schedule proxies --rotate-every 168h --grace 24h --rotator "$NODE"
	iapmesh key rotate proxies --by-rotator --wait
	rm -r $new
fi

if [ -n "${GROUP:-}" ]; then
	aws autoscaling complete-lifecycle-action --auto-scaling-group-name "$GROUP" --lifecycle-hook-name ready --instance-id "$instance" \
		--lifecycle-action-result CONTINUE
fi
