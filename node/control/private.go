package control

import (
	"context"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// privateMayCall lists the calls of MeshServer that a private node may make. Each is about the node itself,
// or needs a proof that the node cannot make up. No stream passes the interceptor, so a new stream that is
// not for private nodes must refuse them itself.
func privateMayCall(call string) bool {
	switch call {
	case "Confirm", "Renew", "Leave", "AnnounceSigningKey", "Follow", "Report":
		return true
	case "RenewSession": // only on its own hosts; for a token, with the secret of a user's cookie
		return true
	case "CommitDenial": // with an administrator's signature
		return true
	}
	return false
}

// refusePrivate returns Denied if a private node makes a call that is not for it.
func (m *MeshServer) refusePrivate(ctx context.Context, call string) error {
	if privateMayCall(call) {
		return nil
	}
	node, err := m.Caller(ctx)
	if err != nil {
		return err
	}
	if v := m.Controller.Source.Load(); v != nil && v.Keyring.IsPrivate(node) {
		return fault.New(fault.Denied, "node %s is private: it may not call %s", node, call)
	}
	return nil
}
