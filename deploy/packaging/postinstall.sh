#!/bin/sh
# Creates the kvtier user. The service is neither started nor restarted, because the nodes of a
# cluster must be upgraded one at a time.
set -e
if command -v systemd-sysusers >/dev/null; then
	systemd-sysusers kvtier.conf
fi
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload
fi
