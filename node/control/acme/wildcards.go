package acme

import (
	"path"
	"slices"
	"strings"

	"github.com/caddyserver/certmagic"
)

// handover tracks the old certificates that must be kept until their replacements are issued, so that other
// routes stay served while a wildcard route is added or removed. For example, a certificate for *.example.com
// replaces the one for app.example.com, or vice versa, but issuance takes time and can fail. The map is keyed
// by the files of the old certificates, and its values are the replacement certificates.
type handover map[string][]string

// replacements returns the storage keys of the wanted certificates that overlap with an unwanted certificate.
// All names are in the form of certmagic.KeyBuilder.Safe.
func replacements(issuer, name string, wanted map[string]bool) (keys []string) {
	_, domain, _ := strings.Cut(name, ".")
	wildcard := certmagic.StorageKeys.Safe("*." + domain)

	for other := range wanted {
		_, otherDomain, _ := strings.Cut(other, ".")
		if other == wildcard || name == wildcard && otherDomain == domain {
			keys = append(keys, path.Join(certmagic.StorageKeys.CertsPrefix(issuer), other, other+".crt"))
		}
	}
	return keys
}

// replaced returns the remaining files of each outgoing certificate whose replacements have all been issued.
func (h handover) replaced(s *storage) []string {
	missing := func(key string) bool { return s.find(key) == nil }

	var replaced []string
	for key, needed := range h {
		if !missing(key) && !slices.ContainsFunc(needed, missing) {
			replaced = append(replaced, key)
		}
	}
	return replaced
}
