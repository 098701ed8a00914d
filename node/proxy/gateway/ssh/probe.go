package ssh

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
)

// Probe is a probe.Func with an additional CA parameter. It opens no channel. Its certificate grants no
// permissions and forces a command that does nothing.
func Probe(ctx context.Context, t *probe.Trial, ca func() (ssh.Signer, error)) error {
	signer, err := certify(ca, t.Account, fmt.Sprintf("request=%s login check", t.RequestID),
		ssh.Permissions{CriticalOptions: map[string]string{"force-command": "false"}})
	if err != nil {
		return &probe.Failure{Cause: err.Error(), AllAccounts: true,
			Remedy: "check that a trusted proxy is running in the upstream's region"}
	}

	conn, err := t.Dial(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	h := handshake{upstream: t.Upstream, account: t.Account, signer: signer}
	server, err := h.run(conn)
	switch {
	case err == nil:
		conn.Close()
		server.refuseAll()
		return nil
	case errors.Is(err, errHostKey):
		return &probe.Failure{Cause: strings.TrimPrefix(err.Error(), "ssh: handshake failed: "),
			AllAccounts: true, Remedy: "verify the fingerprint on the server, then correct host_key in the route"}
	case isRefusal(err):
		return &probe.Failure{Cause: "it does not accept the certificate for the account " + t.Account,
			Risk: h.risk, Remedy: fmt.Sprintf("check that the account exists, the server's clock is correct, and "+
				"TrustedUserCAKeys contains the output of \"iapmesh ssh-ca %s\". The sshd log "+
				"shows the cause", t.Route.Name)}
	case ctx.Err() != nil:
		err = errors.New("it does not answer in time")
	}
	return &probe.Failure{Cause: "the login breaks off: " + err.Error(), Risk: h.risk, AllAccounts: true,
		Remedy: "check that sshd is listening at this address and has not blocked the proxy, and review its log"}
}
