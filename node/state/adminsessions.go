package state

import (
	"github.com/iapmesh/iapmesh/cluster/store"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// PutAdminSession encodes the session behind a short-lived profile.
func PutAdminSession(s *iapmeshv1.AdminSession) store.Entry { return put(PrefixAdminSession+s.Id, s) }

// AdminSessions returns the sessions behind short-lived profiles by ID, including those that have expired or
// were revoked. Only control nodes and aggregators have any. Callers must not modify the result.
func (v *View) AdminSessions() map[string]*iapmeshv1.AdminSession {
	if v.adminSessions == nil {
		return nil
	}
	return *v.adminSessions
}
