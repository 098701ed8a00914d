#!/bin/sh
# Keep the data directory, because it contains the node's identity. Only purging the deb package deletes it.
set -e
[ ! -d /run/systemd/system ] || systemctl daemon-reload
if [ "$1" = purge ]; then rm -rf /var/lib/iapmesh /var/log/iapmesh; fi
