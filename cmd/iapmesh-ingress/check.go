package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/spf13/pflag"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/kube"
	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/translate"
	"github.com/iapmesh/iapmesh/internal/secretpath"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/node/resource"
)

const checkUsage = `List the Ingresses that the controller would close.

These have another controller's restriction, or do not choose among their zone's identity providers. Run the
command before you upgrade the controller or migrate Ingresses.

The command reads Ingresses and Services as JSON from standard input, and connects to nothing. It exits with 1
if it lists an Ingress, and with 2 if it cannot read its input.

Usage:
  iapmesh-ingress check --zones FILE [flags]

Example:
  iapmesh get zones -o yaml >zones.yaml
  kubectl get ingresses,services --all-namespaces -o json | iapmesh-ingress check --zones zones.yaml

Flags:
`

// check implements "iapmesh-ingress check", and returns its exit status.
func check(args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	flags := pflag.NewFlagSet("iapmesh-ingress check", pflag.ContinueOnError)
	flags.SetOutput(io.Discard)
	zonesFile := flags.String("zones", "", "read the mesh's Zones from `FILE` (required)")
	class := flags.String("ingress-class", "iapmesh", "check the Ingresses of this `CLASS`")
	help := flags.BoolP("help", "h", false, "print this help")

	fail := func(err error) int {
		fmt.Fprintf(stderr, "%v\nRun \"iapmesh-ingress check --help\" for usage.\n", err)
		return 2
	}
	switch err := flags.Parse(args); {
	case err != nil:
		return fail(err)
	case *help:
		fmt.Fprint(stdout, checkUsage, flags.FlagUsagesWrapped(110))
		return 0
	case flags.NArg() > 0:
		return fail(fmt.Errorf("unexpected argument %q", flags.Arg(0)))
	}

	zones, err := readZones(*zonesFile)
	if err != nil {
		return fail(fmt.Errorf("--zones: %w", err))
	}
	cluster, err := readCluster(stdin, *class)
	if err != nil {
		return fail(fmt.Errorf("read standard input: %w", err))
	}

	closed := 0
	for _, ing := range cluster.Ingresses {
		if err := cluster.Ambiguities(ing, zones); err != nil {
			closed++
			fmt.Fprintln(stdout, escape.Line(translate.Key(ing)+": "+translate.Describe(err)))
		}
	}

	fmt.Fprintf(stderr, "Ingresses of the class %s: %d checked, %d to correct\n", *class, len(cluster.Ingresses),
		closed)
	return min(closed, 1)
}

func readZones(file string) (zones []*resource.Zone, err error) {
	if file == "" || secretpath.Check(file) != nil {
		return nil, errors.New(`expected the path of a file with the output of "iapmesh get zones -o yaml"`)
	}
	data, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	docs, err := resource.Parse(file, data)
	if err != nil {
		return nil, err
	}

	for _, doc := range docs {
		if zone, ok := doc.Spec.(*resource.Zone); ok && zone.Editors != nil {
			zones = append(zones, zone)
		}
	}
	if len(zones) == 0 {
		return nil, fmt.Errorf("%s has no Zone with editors", file)
	}
	return zones, nil
}

// readCluster decodes a Kubernetes List, and keeps the Services and the Ingresses of one class.
func readCluster(input io.Reader, class string) (translate.Cluster, error) {
	cluster := translate.Cluster{Services: map[string]*corev1.Service{}}
	var list struct{ Items []json.RawMessage }
	if err := json.NewDecoder(input).Decode(&list); err != nil {
		return cluster, err
	}

	for _, item := range list.Items {
		var object metav1.TypeMeta
		err := json.Unmarshal(item, &object)

		switch object.Kind {
		case "Service":
			service := new(corev1.Service)
			err = json.Unmarshal(item, service)
			cluster.Services[translate.Key(service)] = service
		case "Ingress":
			ing := new(networkingv1.Ingress)
			err = json.Unmarshal(item, ing)
			if kube.ClassOf(ing) == class && ing.DeletionTimestamp == nil {
				cluster.Ingresses = append(cluster.Ingresses, ing)
			}
		}
		if err != nil {
			return cluster, err
		}
	}

	// Without the Services, the check would pass Ingresses whose backends have restrictions.
	if len(cluster.Services) == 0 {
		return cluster, errors.New(`found no Service: expected the output of "kubectl get ingresses,services ` +
			`--all-namespaces -o json"`)
	}
	return cluster, nil
}
