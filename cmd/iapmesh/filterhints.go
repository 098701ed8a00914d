package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// filterHints says what may be wrong with --user and --route, after they have matched nothing.
func (c *cli) filterHints(ctx context.Context, user, route string) (hints []string) {
	if user != "" && !strings.ContainsAny(user, "@/") {
		hints = append(hints, fmt.Sprintf("--user %.64q: give the whole e-mail address, or PROVIDER/ID.", user))
	}
	if route == "" {
		return hints
	}
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second) // a hint is not worth the wait for a leader
	defer cancel()
	resp, err := unary(ctx, c, iapmeshv1.ConfigServiceClient.GetResources,
		&iapmeshv1.GetResourcesRequest{Kind: "Route", Name: route})
	if fault.Is(err, fault.NotFound) || err == nil && len(resp.Resources) == 0 {
		hints = append(hints,
			fmt.Sprintf("The mesh has no route %.64q today: iapmesh get routes lists them.", route))
	}
	return hints
}
