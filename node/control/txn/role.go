package txn

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
)

type roleKey struct{}

// WithRole returns a context that carries the calling administrator's role.
func WithRole(ctx context.Context, role keyring.AdminRole) context.Context {
	return context.WithValue(ctx, roleKey{}, role)
}

// HasRole reports whether the caller's role includes needed. Internal calls, which carry no role, have every
// role.
func HasRole(ctx context.Context, needed keyring.AdminRole) bool {
	role, known := ctx.Value(roleKey{}).(keyring.AdminRole)
	return !known || role.Includes(needed)
}

// RequireOwner returns a Denied error if the caller is an administrator without the owner role. It is for
// calls whose required role depends on the records that they change.
func RequireOwner(ctx context.Context, action string) error {
	role, known := ctx.Value(roleKey{}).(keyring.AdminRole)
	if !known {
		return nil // an internal call
	}
	return role.Require(keyring.Owner, Caller(ctx), action)
}

type withoutUsersKey struct{}

// WithoutUsers returns a context for a caller who must not learn about users, whatever the caller's role.
func WithoutUsers(ctx context.Context) context.Context {
	return context.WithValue(ctx, withoutUsersKey{}, true)
}

// SeesUsers reports whether a response may name users. Zone editors and the jobs of pull requests must not
// see them.
func SeesUsers(ctx context.Context) bool {
	return HasRole(ctx, keyring.Viewer) && ctx.Value(withoutUsersKey{}) == nil
}

type recheckKey struct{}

// WithRecheck makes Act call recheck just before it commits an action that grants access. Otherwise, a
// request that was admitted just before its caller was blocked could lift that block.
func WithRecheck(ctx context.Context, recheck func() error) context.Context {
	return context.WithValue(ctx, recheckKey{}, recheck)
}

func recheckCaller(ctx context.Context, actions []declared) error {
	recheck, ok := ctx.Value(recheckKey{}).(func() error)
	if !ok || !slices.ContainsFunc(actions, func(d declared) bool { return d.Effect == action.Grants }) {
		return nil
	}
	return recheck()
}
