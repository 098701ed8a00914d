package main

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
)

// A fileset with a mistyped path matches nothing, so the plan deletes every document that came from it, while
// the other argument keeps its documents. That can remove the forbid policies of routes that stay.

// sourcesKey is the private state key that lists the arguments which had documents in the last apply.
const sourcesKey = "sources"

func (in *configInput) saveSources(ctx context.Context, to privateState, diags *diag.Diagnostics) {
	data, _ := json.Marshal(append([]string{}, in.sources...)) // a list of strings always encodes
	diags.Append(to.SetKey(ctx, sourcesKey, data)...)
}

// emptiedArguments returns the arguments that had documents in the last apply, and have none now. If the
// state does not record that, as after an import, it returns the arguments that are set and are empty.
func (in *configInput) emptiedArguments(
	ctx context.Context, from privateState, diags *diag.Diagnostics,
) []string {
	if len(in.docs) == 0 && !slices.Contains(in.arguments, "files") {
		return nil // documents = [] is the documented way to delete everything
	}

	data, problems := from.GetKey(ctx, sourcesKey)
	diags.Append(problems...)

	var before []string
	if json.Unmarshal(data, &before) != nil {
		before = in.arguments
	}
	return without(before, in.sources)
}

// checkEmptied fails the plan if it deletes resources because files is set but has no documents. It only
// warns if files was removed or documents is empty, which takes an explicit edit.
func (c configChange) checkEmptied(deleted []resource.Ref, diags *diag.Diagnostics) {
	if len(deleted) == 0 {
		return
	}

	// List policies first, because a deleted policy is what can widen access.
	var policies, others []string
	for _, ref := range deleted {
		if ref.Kind == "Policy" {
			policies = append(policies, ref.String())
		} else {
			others = append(others, ref.String())
		}
	}

	list := phrase.Some(append(policies, others...), maxListed)
	for _, argument := range c.emptied {
		if argument == "files" && slices.Contains(c.input.arguments, argument) {
			diags.AddAttributeError(path.Root(argument), fmt.Sprintf("files has no documents (%s)", c.name),
				"The files argument yields no document, so the apply would delete "+list+". Check the path and "+
					"pattern of any fileset. To delete these resources on purpose, remove files or set it to null.")
			continue
		}

		diags.AddAttributeWarning(path.Root(argument),
			fmt.Sprintf("%s has no documents, so its resources are deleted (%s)", argument, c.name),
			fmt.Sprintf("The %s argument yields no document, so the apply deletes everything that came from it. "+
				"It deletes %s. If you did not intend this, check the path and pattern of any fileset, and that "+
				"ignore_changes does not list %[1]s.", argument, list))
	}
}
