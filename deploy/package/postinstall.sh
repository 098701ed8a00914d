#!/bin/sh
# deb passes the arguments "configure OLD-VERSION". rpm passes 1 for a new installation and 2 for an upgrade.
set -e
getent passwd iapmesh >/dev/null || systemd-sysusers /usr/lib/sysusers.d/iapmesh.conf 2>/dev/null ||
	useradd --system --user-group --home-dir /var/lib/iapmesh --shell /usr/sbin/nologin iapmesh
install -d -m 0700 -o iapmesh -g iapmesh /var/lib/iapmesh # for iapmesh init
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload
	# Restart the node only if it is running. A failure to start, such as from a bad configuration, must not fail the
	# package installation.
	systemctl try-restart iapmesh.service || echo 'iapmesh did not start again: journalctl -u iapmesh says why' >&2
fi
