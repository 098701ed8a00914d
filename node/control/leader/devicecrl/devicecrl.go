// Package devicecrl imports the certificate revocation lists (CRLs) of DeviceAuthority resources into the
// replicated state. The leader fetches them, so proxies do not need to reach the CA.
//
// Invariants. A list is stored only if one of the authority's CAs has signed it, and never replaces a newer
// list. A list is kept when it is out of date or cannot be fetched, so its certificates stay revoked. Every
// change to the serial numbers has an audit record. Delta CRLs are merged into the stored list. An unusable
// delta CRL causes a warning, but locks no device out.
//
// The lists are enforced by state.View.DeviceHolds and state.View.AdmitsDevice.
package devicecrl

import (
	"context"
	"log/slog"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	// FetchEvery is how often the leader fetches each list.
	FetchEvery = time.Minute
	// RetryEvery is used instead of FetchEvery after a failure, and while a CRL is missing, incomplete or out
	// of date.
	RetryEvery = 15 * time.Second
	// WarnAfter is how long fetches may fail without a warning, while the stored lists are up to date.
	WarnAfter = 10 * time.Minute
)

// Config configures a Fetcher. All fields are required.
type Config struct {
	Writer *txn.Writer
	Client *http.Client // from fetch.NewClient, which limits time and size
	// Samples holds the device certificates that proxies have reported.
	Samples *Samples
}

// Fetcher keeps the CRLs up to date while its node is the leader. Warnings may be called at any time.
type Fetcher struct {
	cfg    Config
	logger *slog.Logger // for messages that repeat on every attempt

	mu       sync.Mutex
	attempts map[string]attempt // the last attempt, by authority name
}

// attempt is the result of fetching all CRLs of an authority.
type attempt struct {
	of           *resource.DeviceAuthority
	at           time.Time
	problems     []string
	failingSince time.Time // zero if there are no problems

	gaps    []string        // why the stored lists may lack revocations even though they are up to date
	bases   map[string]List // the newest complete CRL of each CA, by fingerprint
	samples []*sample       // the reported certificates that the attempt has used
}

func (a *attempt) addGap(err error) {
	if err != nil {
		a.gaps = append(a.gaps, err.Error())
	}
}

// New returns a new Fetcher.
func New(cfg Config) *Fetcher {
	return &Fetcher{cfg: cfg, logger: retrylog.Limit(cfg.Writer.Logger), attempts: map[string]attempt{}}
}

// Run fetches CRLs until ctx is canceled.
func (f *Fetcher) Run(ctx context.Context) error {
	results := retrylog.NewTasks(f.cfg.Writer.Logger)
	for range wait.ChangesAndTicks(ctx, f.cfg.Writer.Source.Changed, time.Second) {
		results.Result(ctx, "fetch revocation lists", f.Round(ctx))
	}
	return nil
}

// Round is one step of Run. It fetches the lists that are due, and deletes those that no authority needs.
func (f *Fetcher) Round(ctx context.Context) error {
	w := f.cfg.Writer
	v := w.Source.Load()
	if term, _ := w.Leading(); term == 0 || w.Moved() || v == nil || v.Problem != nil {
		f.mu.Lock()
		defer f.mu.Unlock()
		clear(f.attempts)
		return nil
	}

	var fetching sync.WaitGroup
	for _, last := range f.due(v) {
		fetching.Go(func() { f.note(ctx, f.update(ctx, v, last)) })
	}
	fetching.Wait()

	if len(unused(v)) == 0 {
		return nil
	}

	_, err := w.Act(ctx, "delete revocation lists", func(t *txn.Tx) error {
		t.Upkeep(action.OfDeviceCRLs)
		if _, err := t.Manifest(); err != nil || t.View.Problem != nil {
			return err
		}
		cas := unused(t.View)
		for _, ca := range cas[:min(len(cas), txn.BatchSize)] {
			t.Delete(state.PrefixDeviceCRL + ca)
		}
		return nil
	})
	return err
}

// unused returns the CA fingerprints of the stored CRLs that no longer belong to an authority with a crl_url.
func unused(v *state.View) []string {
	return slices.DeleteFunc(slices.Collect(maps.Keys(v.DeviceCRLs())), func(fingerprint string) bool {
		return slices.ContainsFunc(v.Config.DeviceCAs, func(ca resource.DeviceCA) bool {
			return ca.Fingerprint == fingerprint && len(ca.Authority.CRLURL) > 0
		})
	})
}

func casOf(v *state.View, a *resource.DeviceAuthority) []resource.DeviceCA {
	return slices.DeleteFunc(slices.Clone(v.Config.DeviceCAs),
		func(ca resource.DeviceCA) bool { return ca.Authority.Name != a.Name })
}

// due returns the last attempt of each authority whose CRLs should be fetched now, with the samples to use.
// An authority is due immediately if it has changed or there is a new sample.
func (f *Fetcher) due(v *state.View) (out []attempt) {
	f.mu.Lock()
	defer f.mu.Unlock()
	maps.DeleteFunc(f.attempts, func(name string, last attempt) bool {
		a := v.Config.DeviceAuthorities[name]
		return a == nil || a.CA != last.of.CA || !slices.Equal(a.CRLURL, last.of.CRLURL)
	})

	now := f.cfg.Writer.Now()
	samples := f.cfg.Samples.pending(v, now)
	for name, a := range v.Config.DeviceAuthorities {
		if len(a.CRLURL) == 0 {
			continue
		}

		last, tried := f.attempts[name]
		pause := FetchEvery
		if len(last.problems)+len(last.gaps) > 0 || len(refusals(v, a, now)) > 0 {
			pause = RetryEvery
		}

		hasNewSample := slices.ContainsFunc(samples,
			func(s *sample) bool { return !slices.Contains(last.samples, s) })
		if !tried || hasNewSample || now.Sub(last.at).Abs() >= pause {
			last.of, last.samples = a, samples
			out = append(out, last)
		}
	}
	return out
}

// note records the result of an attempt.
func (f *Fetcher) note(ctx context.Context, next attempt) {
	a, problems := next.of, next.problems
	next.at = f.cfg.Writer.Now()
	if len(problems) > 0 && ctx.Err() == nil {
		f.logger.Warn("cannot renew a revocation list of devices", "authority", a.Name, "error", problems[0])
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(problems) > 0 {
		next.failingSince = f.attempts[a.Name].failingSince
		if next.failingSince.IsZero() {
			next.failingSince = next.at
		}
	}
	f.attempts[a.Name] = next
}

// maxNamed limits the serial numbers listed in an audit record, and the routes listed in a warning.
const maxNamed = 20

func some(names []string) string { return phrase.Some(names, maxNamed) }
