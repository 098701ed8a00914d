package activity

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	profilePrefix = state.PrefixActivity + "profile/"

	// warnBefore is how long before a profile's expiry the warning starts.
	warnBefore = keyring.AdminLife / 4

	// abandonedAfter is how long a profile counts as being in use after a call.
	abandonedAfter = 30 * 24 * time.Hour
	// replacedAfter is like abandonedAfter, but applies to a copy of a profile after another copy has been
	// renewed. It is shorter, because the leader can tell that the outdated copy was replaced only when that
	// copy stops making calls.
	replacedAfter = 3 * 24 * time.Hour

	// resolution is the shortest interval between two commits for one profile.
	resolution = time.Hour

	// renewalTime is how long "iapmesh renew admin" may keep using the old certificate.
	renewalTime = 10 * time.Minute
)

// Profiles records the calls that stored profiles make to the leader, and warns about the profiles that are
// in use and expire soon.
type Profiles struct {
	Writer *txn.Writer
}

// credential is one certificate of a stored profile.
type credential struct {
	admin   *keyring.Admin
	expires time.Time
	// outdated means that another copy of the profile has been renewed, which does not extend this copy.
	outdated bool
}

func (c credential) key() string {
	if c.outdated {
		return fmt.Sprintf("%s%s/%d", profilePrefix, c.admin.ID, c.expires.Unix())
	}
	return profilePrefix + c.admin.ID
}

// credentialAt is the inverse of credential.key. It returns false for a revoked or unknown administrator.
func credentialAt(key string, admins map[string]*keyring.Admin) (credential, bool) {
	id, expiry, outdated := strings.Cut(strings.TrimPrefix(key, profilePrefix), "/")
	admin := admins[id]
	if admin == nil || !admin.RevokedAt.IsZero() {
		return credential{}, false
	}
	if !outdated {
		return credential{admin: admin, expires: admin.ExpiresAt}, true
	}

	seconds, err := strconv.ParseInt(expiry, 10, 64)
	return credential{admin: admin, expires: time.Unix(seconds, 0), outdated: true}, err == nil
}

// inUseFor returns how long the credential counts as being in use after a call.
func (c credential) inUseFor() time.Duration {
	if c.outdated {
		return replacedAfter
	}
	return abandonedAfter
}

// Unary is the interceptor that records successful calls. It must come before the authorizing interceptor,
// which responds to retries without calling the handler.
func (p Profiles) Unary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	c, wanted := p.caller(ctx, info.FullMethod) // before the handler, which may renew the profile
	resp, err := handler(ctx, req)
	if wanted && err == nil {
		p.record(c)
	}
	return resp, err
}

// Stream is the interceptor that records the start of a stream. It must come after the authorizing
// interceptor.
func (p Profiles) Stream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	if c, wanted := p.caller(ss.Context(), info.FullMethod); wanted {
		p.record(c)
	}
	return handler(srv, ss)
}

// caller returns the caller's credential, and whether recording the call could lead to an expiry warning.
// Most calls cannot, so a profile that is renewed regularly causes no commits.
func (p Profiles) caller(ctx context.Context, method string) (credential, bool) {
	who, err := peer.FromContext(ctx)
	if term, _ := p.Writer.Leading(); term == 0 || err != nil || who.Admin == nil {
		return credential{}, false
	}

	now := p.Writer.Now()
	c := credential{admin: who.Admin, expires: who.Admin.ExpiresAt}
	if notAfter := certificateExpiry(ctx); c.expires.Sub(notAfter) > keyring.Skew {
		c.expires, c.outdated = notAfter, true
	}

	// Do not count the calls that a renewal makes with the old certificate: retries, and the GetStatus call
	// that fetches the control nodes' addresses.
	renewedAt := who.Admin.ExpiresAt.Add(-keyring.AdminLife)
	renewing := now.Sub(renewedAt) < renewalTime &&
		(method == iapmeshv1.AdminService_RenewAdmin_FullMethodName ||
			method == iapmeshv1.ClusterService_GetStatus_FullMethodName)

	return c, !renewing && c.expires.Sub(now) < warnBefore+c.inUseFor()
}

// certificateExpiry returns when the certificate of a caller expires. The caller must be authenticated.
func certificateExpiry(ctx context.Context) time.Time {
	p, _ := grpcpeer.FromContext(ctx)
	return p.AuthInfo.(peer.AuthInfo).Conn.ConnectionState().PeerCertificates[0].NotAfter
}

// record stores the time of a call, unless the stored time is recent. It also deletes the records that can no
// longer cause a warning.
func (p Profiles) record(c credential) {
	ctx, cancel := detach()
	defer cancel()
	records, _, err := p.Writer.Store.List(ctx, profilePrefix)
	if err != nil {
		return // the next call tries again
	}

	var obsolete []string
	for _, e := range records {
		age := p.Writer.Now().Sub(timeOf(e)).Abs() // a wrong clock may have written a future time
		switch {
		case e.Key == c.key() && age < resolution:
			return
		case e.Key != c.key() && age > abandonedAfter && len(obsolete) < txn.BatchSize:
			obsolete = append(obsolete, e.Key)
		}
	}
	touch(ctx, p.Writer, c.key(), obsolete...)
}

// Warnings is a rollout.WarningSource. It returns at most one warning for each administrator.
func (p Profiles) Warnings(ctx context.Context, v *state.View) (out []*iapmeshv1.Warning) {
	records, _, err := p.Writer.Store.List(ctx, profilePrefix)
	if err != nil {
		return nil // the storage engine's own warning covers this
	}

	now := p.Writer.Now()
	warned := health.OwnerWarnings(v.Keyring, now)
	for _, e := range records {
		c, valid := credentialAt(e.Key, v.Keyring.Admins)
		if !valid || c.expires.Sub(now) >= warnBefore || now.Sub(timeOf(e)).Abs() > c.inUseFor() {
			continue
		}

		isAboutAdmin := func(w *iapmeshv1.Warning) bool { return w.Subject == c.admin.Name }
		if !slices.ContainsFunc(warned, isAboutAdmin) && !slices.ContainsFunc(out, isAboutAdmin) {
			out = append(out, c.warning(timeOf(e), now))
		}
	}
	return out
}

func (c credential) warning(used, now time.Time) *iapmeshv1.Warning {
	w := &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_OWNER_PROFILE, Subject: c.admin.Name,
		Code: diag.WarnProfileInUse}

	expired, verb := !now.Before(c.expires), "expires"
	if expired {
		verb = "expired"
	}
	facts := fmt.Sprintf("the profile of administrator %s was used on %s, and %s at %s",
		c.admin.Name, used.UTC().Format(time.DateOnly), verb, phrase.Time(c.expires))

	switch {
	case c.outdated:
		w.Code = diag.WarnProfileCopy
		w.Text = "an outdated copy of " + facts + ". A renewal extends only the file that it writes, so " +
			"replace the copy with the renewed file. This warning clears three days after the copy's last use"
	case expired:
		w.Text = facts + ". Revoke the administrator, and issue a new profile if it is still needed"
		w.Command = "iapmesh revoke admin " + c.admin.Name + " --reason expired"
	default:
		w.Text = facts + ". Renew that profile and update its copies, or revoke the administrator"
		w.Command = "iapmesh renew admin --profile FILE"
	}
	return w
}
