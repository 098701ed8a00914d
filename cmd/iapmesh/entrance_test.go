package main

import (
	"regexp"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestDescribeNodeNamesTheEntrance(t *testing.T) {
	t.Parallel()
	s := &iapmeshv1.NodeStatus{Node: &iapmeshv1.Node{Name: "plant-1"},
		Report: &iapmeshv1.NodeReport{DialOut: &iapmeshv1.DialOutReport{Entrance: "sites.example.com:443"}}}
	got := printed(t, func(t *table) { nodeTable(t, &iapmeshv1.GetNodeResponse{Node: s}) })
	if !regexp.MustCompile(`(?i)entrance:? +sites.example.com:443`).MatchString(got) {
		t.Error(got)
	}
}
