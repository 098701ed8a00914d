package access

import (
	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/policy"
)

// operationOf is the tool and the account by which a recorded request was decided.
func operationOf(r *audit.Record) policy.Operation {
	return policy.Operation{Tool: r.Detail["tool"], Account: r.Detail["account"]}
}

// OperationText follows the address of a recorded request, as " with tool search". It is empty for plain
// HTTP.
func OperationText(r *audit.Record) string { return operationText(operationOf(r)) }

func operationText(op policy.Operation) (text string) {
	if op.Tool != "" {
		text += " with tool " + op.Tool
	}
	if op.Account != "" {
		text += " with account " + op.Account
	}
	return text
}
