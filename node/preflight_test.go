package node_test

import (
	"fmt"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// wrongValues returns typical mistaken values for a field of the given kind.
func wrongValues(kind reflect.Kind) []any {
	switch kind {
	case reflect.String:
		return []any{"", "missing"}
	case reflect.Int64, reflect.Int:
		return []any{-1, 1}
	case reflect.Float64:
		return []any{-1.0}
	case reflect.Bool:
		return []any{true}
	}
	return nil
}

// forEachWrongValue sets each field below v to each wrong value in turn, and calls try while the value is
// set.
func forEachWrongValue(v reflect.Value, path string, try func(change string)) {
	was := reflect.ValueOf(v.Interface())
	defer v.Set(was)

	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			if field := v.Type().Field(i); field.IsExported() {
				forEachWrongValue(v.Field(i), path+"."+field.Name, try)
			}
		}
	case reflect.Slice:
		if v.Len() == 0 {
			v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		}
		forEachWrongValue(v.Index(0), path+"[0]", try)
	default:
		for _, value := range wrongValues(v.Kind()) {
			if wrong := reflect.ValueOf(value).Convert(v.Type()); !wrong.Equal(was) {
				v.Set(wrong)
				try(fmt.Sprintf("%s = %v", path, value))
			}
		}
	}
}

// If a component rejected a value that Preflight accepts, the check command would report success and the
// restart would then fail.
func TestComponentsAcceptEveryConfigThatPreflightAccepts(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	home := nodetest.Start(t, "eu-west").In("eu-west")
	home.Stop()
	c := home.Config()
	const anyPort = "127.0.0.1:0"
	c.Listen = node.Listen{Mesh: anyPort, Gossip: anyPort, Proxy: anyPort, Console: anyPort}

	accepted := 0
	try := func(change string) {
		if c.Preflight(false) != nil || strings.HasPrefix(change, ".Seal") { // the check command also tests the key providers
			return
		}
		accepted++
		n, err := node.New(t.Context(), c, nil)
		if err == nil {
			err = n.Assemble(t.Context())
		}
		if err != nil {
			t.Errorf("%s passes Preflight, but assembling the node fails: %v", change, err)
		}
	}

	forEachWrongValue(reflect.ValueOf(&c).Elem(), "", try)
	if accepted == 0 {
		t.Errorf("Preflight accepted no variation of the config, want at least one; on the original it returns %v",
			c.Preflight(false))
	}

	c.Store = node.Store{Engine: "etcd", Endpoints: []string{"https://127.0.0.1:1"},
		TLS: node.StoreTLS{CAFile: filepath.Join(t.TempDir(), "missing")}}
	if err := c.Preflight(false); err == nil || !strings.Contains(err.Error(), "store.tls.ca_file") {
		t.Errorf("Preflight with a missing etcd CA file = %v, want an error naming store.tls.ca_file", err)
	}
}
