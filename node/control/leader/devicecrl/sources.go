package devicecrl

import (
	"crypto/x509"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A CA may name its delta CRL only in the certificates that it issues, and only proxies see those
// certificates. A proxy therefore reports one certificate for each new set of CRL addresses. The leader
// verifies the certificate, so a proxy cannot make it fetch an arbitrary address.

const (
	// maxSources limits the sets of CRL addresses that are stored for one CA, and the samples queued on one
	// proxy.
	maxSources = 8
	// maxSample limits the size of a reported certificate, in bytes.
	maxSample = 8 << 10
)

// sample is a verified device certificate that contains CRL addresses.
type sample struct {
	ca     string // fingerprint
	source *iapmeshv1.DeviceCRLSource
	der    []byte
}

// newSample returns a sample if der is a valid device certificate whose CRL addresses are not yet stored.
// Otherwise it returns nil.
func newSample(v *state.View, der []byte, now time.Time) *sample {
	if len(der) > maxSample {
		return nil
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil
	}

	source := &iapmeshv1.DeviceCRLSource{ExpiresAt: state.Stamp(leaf.NotAfter)}
	for _, url := range leaf.CRLDistributionPoints {
		source.CrlUrls = append(source.CrlUrls, validUTF8(url))
	}
	for _, e := range leaf.Extensions {
		if e.Id.String() == oidFreshest {
			source.DeltaUrls = freshestURLs(e.Value)
		}
	}
	if len(source.CrlUrls)+len(source.DeltaUrls) == 0 {
		return nil
	}

	device, err := v.Config.DeviceOf(leaf, now)
	if err != nil {
		return nil
	}
	if s := (&sample{ca: device.CA, source: source, der: der}); s.isNew(v, now) {
		return s
	}
	return nil
}

// isNew reports whether the stored list of the sample's CA lacks its addresses, and has room for them.
func (s *sample) isNew(v *state.View, now time.Time) bool {
	list := v.DeviceCRLs()[s.ca]
	return list != nil && hasRoomFor(list.Sources, s.source, now)
}

func hasRoomFor(sources []*iapmeshv1.DeviceCRLSource, s *iapmeshv1.DeviceCRLSource, now time.Time) bool {
	return len(sources) < maxSources && now.Before(state.Time(s.ExpiresAt)) &&
		!slices.ContainsFunc(sources, func(other *iapmeshv1.DeviceCRLSource) bool { return sameURLs(s, other) })
}

func sameURLs(a, b *iapmeshv1.DeviceCRLSource) bool {
	return slices.Equal(a.CrlUrls, b.CrlUrls) && slices.Equal(a.DeltaUrls, b.DeltaUrls)
}

// sourcesOf returns the CRL addresses found in a CA's unexpired certificates, both stored and newly reported.
func sourcesOf(
	v *state.View, ca string, reported []*sample, now time.Time,
) (out []*iapmeshv1.DeviceCRLSource) {
	for _, source := range v.DeviceCRLs()[ca].GetSources() {
		if hasRoomFor(out, source, now) {
			out = append(out, source)
		}
	}
	for _, s := range reported {
		if s.ca == ca && hasRoomFor(out, s.source, now) {
			out = append(out, s.source)
		}
	}
	return out
}

// Samples holds device certificates until their CRL addresses are in the state. The zero value is ready to
// use.
type Samples struct {
	mu      sync.Mutex
	waiting []*sample
}

// Add keeps a certificate if it is a valid device certificate with new CRL addresses. v may be nil.
func (s *Samples) Add(v *state.View, der []byte, now time.Time) {
	if v == nil || len(v.DeviceCRLs()) == 0 {
		return
	}
	next := newSample(v, der, now)
	if next == nil {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	same := func(other *sample) bool { return other.ca == next.ca && sameURLs(other.source, next.source) }
	if len(s.waiting) < maxSources && !slices.ContainsFunc(s.waiting, same) {
		s.waiting = append(s.waiting, next)
	}
}

// Next returns the certificate to report to the leader, or nil.
func (s *Samples) Next(v *state.View, now time.Time) []byte {
	if waiting := s.pending(v, now); len(waiting) > 0 {
		return waiting[0].der
	}
	return nil
}

// pending drops the samples that the state no longer needs, and returns the others.
func (s *Samples) pending(v *state.View, now time.Time) []*sample {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.waiting = slices.DeleteFunc(s.waiting, func(w *sample) bool { return !w.isNew(v, now) })
	return slices.Clone(s.waiting)
}
