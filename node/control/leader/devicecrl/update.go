package devicecrl

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/big"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxDeltaURLs limits the addresses that are tried for the delta CRL of one CA.
const maxDeltaURLs = 8

// published holds the CRLs that one CA currently publishes.
type published struct {
	bases   []List
	deltas  []List
	sources []*iapmeshv1.DeviceCRLSource
	// partial is set if fetching one of the crl_url addresses failed. That address may serve another part of
	// this CA's list.
	partial bool
}

// update fetches and stores the lists of an authority. last is the previous attempt.
func (f *Fetcher) update(ctx context.Context, v *state.View, last attempt) attempt {
	result := attempt{of: last.of, samples: last.samples, bases: map[string]List{}}
	cas := casOf(v, result.of)

	lists, errs := f.fetchAll(ctx, result.of.CRLURL, cas)
	for _, err := range errs {
		result.problems = append(result.problems, err.Error())
		if errors.Is(err, errPartial) {
			result.gaps = append(result.gaps, "crl_url points to an incomplete CRL")
		}
	}

	byFingerprint := map[string][]resource.DeviceCA{} // a renewed CA has two certificates for one key
	for _, ca := range cas {
		byFingerprint[ca.Fingerprint] = append(byFingerprint[ca.Fingerprint], ca)
	}
	for _, ca := range slices.Sorted(maps.Keys(byFingerprint)) {
		p := publishedBy(ca, lists)
		p.partial, p.sources = len(errs) > 0, sourcesOf(v, ca, result.samples, f.cfg.Writer.Now())
		if len(p.bases) == 0 && len(p.deltas) > 0 && !p.partial {
			result.gaps = append(result.gaps, "crl_url points only to a delta CRL: add the address of the "+
				"complete CRL")
		}
		if base, ok := last.bases[ca]; ok && len(p.bases) == 0 { // the delta CRL may still be reachable
			p.bases, p.partial = []List{base}, true
		}
		if len(p.bases) == 0 {
			continue
		}

		result.bases[ca] = newest(p.bases)
		result.addGap(f.fetchDeltas(ctx, &p, byFingerprint[ca]))
		result.addGap(p.checkScope())
		if err := f.store(ctx, p, &result); err != nil {
			result.problems = append(result.problems, err.Error())
		}
	}
	return result
}

func publishedBy(ca string, lists []List) (p published) {
	for _, l := range lists {
		switch {
		case l.Record.Ca != ca:
		case l.BaseNumber == nil:
			p.bases = append(p.bases, l)
		default:
			p.deltas = append(p.deltas, l)
		}
	}
	return p
}

// fetchAll fetches lists concurrently. Each address yields either a list or an error.
func (f *Fetcher) fetchAll(ctx context.Context, urls []string, cas []resource.DeviceCA) ([]List, []error) {
	lists, errs := make([]List, len(urls)), make([]error, len(urls))
	var fetching sync.WaitGroup
	for i, address := range urls {
		fetching.Go(func() { lists[i], errs[i] = f.fetch(ctx, address, cas) })
	}
	fetching.Wait()

	return slices.DeleteFunc(lists, func(l List) bool { return l.Record == nil }),
		slices.DeleteFunc(errs, func(err error) bool { return err == nil })
}

func (f *Fetcher) fetch(ctx context.Context, address string, cas []resource.DeviceCA) (List, error) {
	u, err := url.Parse(address)
	switch {
	case err == nil && u.User != nil:
		return List{}, fmt.Errorf("the address at %.100q contains a user name", u.Host)
	case err != nil || u.Scheme != "http" && u.Scheme != "https":
		return List{}, fmt.Errorf("%.200q is not an http or https address", address)
	}

	data, err := fetch.Get(ctx, f.cfg.Client, address)
	if err != nil {
		return List{}, err
	}

	l, err := Parse(data, cas, f.cfg.Writer.Now())
	if err != nil {
		return List{}, fmt.Errorf("%.200s: %w", address, err)
	}
	return l, nil
}

// fetchDeltas sets p.deltas to the delta CRLs that match the newest complete CRL. If crl_url provided none,
// it tries the addresses that the CA names. They are mirrors, so one working address is enough.
func (f *Fetcher) fetchDeltas(ctx context.Context, p *published, ca []resource.DeviceCA) error {
	base := newest(p.bases)
	var errs []error
	if len(p.deltas) == 0 {
		urls := slices.Clone(base.DeltaURLs)
		for _, source := range p.sources {
			urls = append(urls, source.DeltaUrls...)
		}
		slices.Sort(urls)
		urls = slices.Compact(urls)
		p.deltas, errs = f.fetchAll(ctx, urls[:min(len(urls), maxDeltaURLs)], ca)
	}

	fetched := len(p.deltas)
	p.deltas = slices.DeleteFunc(p.deltas,
		func(l List) bool { return l.BaseNumber == nil || l.Scope != base.Scope })
	if len(p.deltas) > 0 || fetched+len(errs) == 0 {
		return nil
	}

	var causes []string
	for _, err := range errs {
		causes = append(causes, err.Error())
	}
	if fetched > 0 {
		causes = append(causes, "the fetched list is not a delta CRL with the scope of the complete CRL")
	}
	return fmt.Errorf("the leader cannot get the delta CRL (%s): add a working http or https address "+
		"for it to crl_url", strings.Join(causes, "; "))
}

// checkScope returns an error if the CRL is only one part of a partitioned CRL, meaning that it is limited to
// a distribution point that some certificates do not name (RFC 5280, section 6.3.3).
func (p *published) checkScope() error {
	scope := newest(p.bases).ScopeURLs
	inScope := func(address string) bool {
		return slices.ContainsFunc(scope, func(s string) bool { return strings.EqualFold(s, address) })
	}

	for _, source := range p.sources {
		if len(scope) > 0 && len(source.CrlUrls) > 0 && !slices.ContainsFunc(source.CrlUrls, inScope) {
			return fmt.Errorf("the CRL is incomplete: it covers only the distribution point %.200q, and a "+
				"device's certificate names %.200q. Set crl_url to the CA's complete CRL",
				scope[0], source.CrlUrls[0])
		}
	}
	return nil
}

// store commits the newest CRLs of one CA, and adds any gaps to result.
func (f *Fetcher) store(ctx context.Context, p published, result *attempt) error {
	latest := newest(p.bases)
	divided := slices.ContainsFunc(p.bases, func(l List) bool { return l.Scope != latest.Scope })

	var older, gap error
	_, err := f.cfg.Writer.Act(ctx, "store the revocation list", func(t *txn.Tx) error {
		// Read the key to guard the commit.
		if _, err := t.Get(state.PrefixDeviceCRL + latest.Record.Ca); err != nil {
			return err
		}

		old, base := t.View.DeviceCRLs()[latest.Record.Ca], latest.Record
		older, gap = nil, nil
		if old != nil && compareAge(base, old) < 0 {
			older = fmt.Errorf("the CRL dated %s is older than the stored CRL, dated %s",
				phrase.Time(state.Time(base.ThisUpdate)), phrase.Time(state.Time(old.ThisUpdate)))
			base = old
		}
		partitioned := divided || p.partial && old.GetPartitioned()
		if old != nil && partitioned { // one partition must not undo another's revocations
			base = old
		}

		next := withBase(old, base)
		next.Partitioned, next.Sources = partitioned, p.sources
		if len(p.deltas) > 0 && !partitioned {
			gap = applyDelta(next, base, newest(p.deltas), t.Now)
		}

		switch {
		case old == nil || !sameSerials(old, next):
			t.Put(state.PutDeviceCRL(next))
			t.Record(action.UpdateDeviceCRL, "leader", changeDetail(result.of, old, next))
		// Also commit if the stored record and the complete CRL alone do not yield the same serial numbers.
		// Otherwise, a later failure to fetch the delta CRL would change which certificates are revoked.
		case needsRefresh(old, next, t.Now), !sameSerials(withBase(old, base), next):
			t.Put(state.PutDeviceCRL(next))
			t.Upkeep(action.OfDeviceCRLs)
		}
		return nil
	})
	if err != nil {
		return err
	}

	result.addGap(gap)
	return older
}

func sameSerials(a, b *iapmeshv1.DeviceCRL) bool {
	return slices.EqualFunc(a.Serials, b.Serials, bytes.Equal)
}

// needsRefresh reports whether a CRL with unchanged serial numbers should still be committed. Some CAs sign a
// new CRL for each request, and every commit is replicated to every node.
func needsRefresh(old, next *iapmeshv1.DeviceCRL, now time.Time) bool {
	from, until, ends := state.Time(old.ThisUpdate), state.Time(old.NextUpdate), state.Time(next.NextUpdate)
	halfOver := !now.Before(from.Add(until.Sub(from) / 2))

	return ends.Before(until) || ends.After(until) && halfOver || old.Partitioned != next.Partitioned ||
		!slices.EqualFunc(old.Sources, next.Sources, sameURLs)
}

func changeDetail(a *resource.DeviceAuthority, old, next *iapmeshv1.DeviceCRL) map[string]string {
	var added []string
	for _, serial := range without(next.Serials, old.GetSerials()) {
		added = append(added, new(big.Int).SetBytes(serial).Text(16))
	}

	detail := map[string]string{
		"authority": a.Name, "ca": next.Ca, "number": versionOf(next).number.String(),
		"revoked": strconv.Itoa(len(next.Serials)), "added": some(added),
	}
	if next.DeltaThisUpdate != nil {
		detail["delta_number"] = deltaVersionOf(next).number.String()
	}
	return detail
}
