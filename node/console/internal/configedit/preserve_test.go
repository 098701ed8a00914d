package configedit_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const privateKey = "-----BEGIN PRIVATE KEY-----\nTOPSECRET\n-----END PRIVATE KEY-----\n"

// fill sets every exported field, including those added in the future, to a value other than zero.
func fill(t *testing.T, rng *rand.Rand, v reflect.Value) {
	switch p := v.Addr().Interface().(type) {
	case *time.Time:
		*p = time.Unix(1+rng.Int64N(1<<31), 0).UTC()
		return
	case *resource.Rate:
		if err := p.UnmarshalText(fmt.Appendf(nil, "%d/s", 1+rng.IntN(100))); err != nil {
			t.Fatal(err)
		}
		return
	case *resource.Duration, *policy.Duration:
		v.SetInt((1 + rng.Int64N(9999)) * int64(time.Second))
		return
	}

	switch v.Kind() {
	case reflect.String:
		texts := []string{"plain", "no", "null", "007", "a: b # c", " padded ", "two\nlines\n", "a\r\nb", "\n---\n", `"'\`, "*x", "é<&>"}
		v.SetString(texts[rng.IntN(len(texts))])
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Int, reflect.Int64:
		v.SetInt(1 + rng.Int64N(99))
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(t, rng, v.Elem())
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1+rng.IntN(3), 4))
		for i := range v.Len() {
			fill(t, rng, v.Index(i))
		}
	case reflect.Map:
		key, value := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
		fill(t, rng, key)
		fill(t, rng, value)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(key, value)
	case reflect.Struct:
		for i := range v.NumField() {
			if v.Field(i).CanSet() {
				fill(t, rng, v.Field(i))
			}
		}
	default:
		t.Fatalf("cannot fill a %s", v.Type())
	}
}

// randomRoute returns a route with random values in all fields. Every rule includes the group dev/old, and
// for an odd seed the route contains a private key.
func randomRoute(t *testing.T, seed uint64) *resource.Route {
	r := new(resource.Route)
	fill(t, rand.New(rand.NewPCG(seed, 0)), reflect.ValueOf(r).Elem())

	r.IdentityProviders = append(r.IdentityProviders, "dev")
	for _, rules := range [][]policy.Item{r.Allow, r.Deny} {
		for i := range rules {
			rules[i].Groups = slices.Insert(rules[i].Groups, 0, "dev/old")
			rules[i].ACR, rules[i].Devices = append(rules[i].ACR, "phr"), append(rules[i].Devices, "laptops")
		}
	}
	if seed%2 == 1 {
		r.Upstreams[0].CA += privateKey
	}
	return r
}

func TestEditsPreserveEveryOtherField(t *testing.T) {
	t.Parallel()
	config := compile(t, "[{authenticated: true}]")

	for seed := range uint64(100) {
		r := randomRoute(t, seed)
		granted, _, grantErr := configedit.Grant(config, r, "dev/new", nil)
		revoked, _, revokeErr := configedit.Revoke(config, r, "dev/old")
		_, _, requireErr := configedit.Require(config, r, configedit.Requirement{MFA: "1h"})
		if err := errors.Join(grantErr, revokeErr, requireErr); err != nil {
			t.Fatalf("seed %d: editing the route failed: %v", seed, err)
		}

		wantGranted, wantRevoked := randomRoute(t, seed), randomRoute(t, seed)
		wantGranted.Allow = append(wantGranted.Allow, granted.Allow[len(r.Allow)])
		for i, rule := range wantRevoked.Allow {
			wantRevoked.Allow[i].Groups = rule.Groups[1:]
		}

		for got, want := range map[*resource.Route]*resource.Route{
			r: randomRoute(t, seed), granted: wantGranted, revoked: wantRevoked,
		} {
			if !reflect.DeepEqual(got, want) {
				t.Fatalf("seed %d: route after the edit:\n got %+v\nwant %+v", seed, got, want)
			}

			text, err := configedit.YAML(got)
			if hasKey := seed%2 == 1; hasKey != (err != nil) || hasKey && text != nil {
				t.Fatalf("seed %d: YAML returned error %v, want an error and no text exactly if the route has a private key",
					seed, err)
			}
			if err == nil {
				checkRoundTrip(t, text, want, new(resource.Route))
			}
		}
	}
}

func TestEditorPreservesEveryFieldOfEveryKind(t *testing.T) {
	t.Parallel()
	for _, kind := range resource.Kinds() {
		for seed := range uint64(20) {
			spec := must.Get(resource.NewSpec(kind))
			fill(t, rand.New(rand.NewPCG(seed, 0)), reflect.ValueOf(spec).Elem())

			text := must.Get(configedit.Show(resource.Document{Spec: spec, JSON: must.Get(json.Marshal(spec))}))
			checkRoundTrip(t, text, spec, must.Get(resource.NewSpec(kind)))
		}
	}
}

// checkRoundTrip decodes without validating, because no valid resource has every field.
func checkRoundTrip(t *testing.T, text []byte, want, got resource.Spec) {
	t.Helper()
	limits := strictyaml.Limits{File: resource.MaxFile, Document: resource.MaxRouteSpec, Documents: 1}
	for d, err := range strictyaml.Documents("mesh.yaml", text, limits) {
		if err == nil {
			err = d.Decode(got)
		}
		if err != nil {
			t.Fatalf("cannot decode the YAML of %T: %v", want, err)
		}
	}

	if a, b := must.Get(json.Marshal(got)), must.Get(json.Marshal(want)); !bytes.Equal(a, b) {
		t.Fatalf("the resource changed in the YAML round trip:\n got %s\nwant %s", a, b)
	}
}
