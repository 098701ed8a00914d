package hostcmd

import (
	"errors"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// explainJoin adds advice to the error of a node that failed to join.
func explainJoin(err error) error {
	var format keyring.KeyFormatError
	switch {
	case err == nil:
		return nil
	case errors.As(err, &format):
		return cli.Hint(err,
			"The file does not contain a complete key. To check it: iapmesh check --key-file FILE")
	case diag.Field.In(err) != "join" && diag.Field.In(err) != "join.key":
		return err
	}

	switch fault.KindOf(err) {
	case fault.Exhausted:
		return cli.Hint(err, "Ask an administrator for another key: iapmesh issue key")
	case fault.Denied:
		if fault.CodeOf(err) == diag.ErrorKeyAwaitsApproval {
			return cli.Hint(err,
				"Ask another administrator to check the key and approve it (iapmesh approve key), then start this node again.")
		}
		return cli.Hint(err,
			"Ask an administrator what the key allows (iapmesh describe key ID), or for another key (iapmesh issue key).")
	case fault.Unauthenticated:
		return cli.Hint(err,
			"The --join addresses may belong to a different mesh, a proxy or load balancer may be terminating TLS, "+
				"or the mesh may not know the key. If the mesh was restored from a snapshot, it may have lost the key "+
				"or the CA that the key pins: ask for a new key (iapmesh issue key).")
	case fault.Unavailable:
		return cli.Hint(err,
			"Check that the mesh has a leader (iapmesh status), that a control node is listening at the --join "+
				"addresses, and that no firewall is blocking this machine.")
	}
	return err
}
