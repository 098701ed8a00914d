#!/bin/sh
# systemd runs this when a proxy has stopped. If the autoscaling group removes the machine, the node leaves the mesh.
# After a restart or a reboot, it stays a member.
set -eu
metadata=http://169.254.169.254/latest
token=$(curl -fsS -m 2 -X PUT -H 'X-aws-ec2-metadata-token-ttl-seconds: 10' $metadata/api/token)
state=$(echo "X-aws-ec2-metadata-token: $token" | curl -fsS -m 2 -H @- $metadata/meta-data/autoscaling/target-lifecycle-state)
[ "$state" != Terminated ] || iapmesh leave --config /etc/iapmesh/node.yaml --timeout 30s
