package translate

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/node/resource"
)

const (
	ownPrefix = "iapmesh.dev/"

	routeAnnotation = ownPrefix + "route"
	caAnnotation    = ownPrefix + "upstream-ca"

	maxAnnotation = 32 << 10
)

// ReadsAnnotation reports whether an annotation can affect the routes or Events of an Ingress.
func ReadsAnnotation(key string) bool { return isChecked(key) || mayRestrict(key) }

// isChecked reports whether key has a prefix under which unknown annotations make an Ingress invalid.
func isChecked(key string) bool {
	key = strings.ToLower(key) // Kubernetes accepts any case, and a misspelled rule must not be ignored
	return strings.HasPrefix(key, ownPrefix) || strings.HasPrefix(key, nginxPrefix)
}

// routeTemplate returns the fields that all routes of an Ingress share.
func routeTemplate(annotations map[string]string) (template resource.Route, err error) {
	if err := checkAnnotationKeys(annotations); err != nil {
		return template, err
	}

	docs, err := strictyaml.Parse(routeAnnotation, []byte(annotations[routeAnnotation]), maxAnnotation)
	if len(docs) > 1 {
		return template, fmt.Errorf("%s: expected one YAML document, but found %d", routeAnnotation, len(docs))
	}
	if len(docs) == 1 {
		err = docs[0].Decode(&template)
	}
	if err != nil {
		return template, errors.New(err.Error()) // flatten the error, so that Describe keeps the line numbers
	}
	return template, checkDerivedFields(&template)
}

func checkAnnotationKeys(annotations map[string]string) error {
	var errs []error
	for _, key := range slices.Sorted(maps.Keys(annotations)) {
		switch {
		case key == routeAnnotation, key == caAnnotation:
		case strings.HasPrefix(key, nginxPrefix):
			errs = append(errs, checkNginxAnnotation(key, annotations[key]))
		case isChecked(key):
			errs = append(errs, fmt.Errorf("unknown annotation %s: expected %s or %s", key, routeAnnotation,
				caAnnotation))
		}
	}
	return errors.Join(errs...)
}

// checkDerivedFields rejects route fields that are derived from the spec of the Ingress.
func checkDerivedFields(r *resource.Route) error {
	set := map[string]bool{
		"kind": r.Kind != "", "name": r.Name != "", "zone": r.Zone != "", "hosts": r.Hosts != nil,
		"path": r.Path != "", "upstreams": r.Upstreams != nil, "redirect": r.Redirect != "",
		"answer": r.Answer != resource.Answer{},
	}
	maps.DeleteFunc(set, func(_ string, isSet bool) bool { return !isSet })

	if len(set) > 0 {
		return fmt.Errorf("%s cannot set %s: the Ingress determines a route's name, address and backend",
			routeAnnotation, strings.Join(slices.Sorted(maps.Keys(set)), ", "))
	}
	return nil
}
