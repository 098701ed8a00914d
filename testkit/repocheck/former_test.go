package repocheck_test

import (
	"go/ast"
	"regexp"
)

// readsNodeHistory matches the files that look up past events: which node wrote an audit record, which
// nodes joined with a key, or where a user last signed in.
var readsNodeHistory = regexp.MustCompile(`^(node/(audit|aggregator)\w*|node/access/\w+|node/control/(auditloss|forgotten)|` +
	`node/control/provision/onlycopy|keyring/lineage)\.go$`)

// checkFormer finds code in those files that reads only the current nodes, which all proxies know, and so
// misses former nodes.
func checkFormer(t tree) []string {
	var findings []string
	for src := range t.all {
		if src.test || !readsNodeHistory.MatchString(src.path) {
			continue
		}
		ast.Inspect(src.file, func(n ast.Node) bool {
			s, ok := n.(*ast.SelectorExpr)
			if !ok {
				return true
			}
			of, ok := s.X.(*ast.SelectorExpr)
			if s.Sel.Name == "NodesByRegion" || s.Sel.Name == "nodesWhere" ||
				s.Sel.Name == "Nodes" && ok && of.Sel.Name == "Keyring" {
				findings = append(findings, src.at(s.Pos())+": use Node or AllNodes of keyring.Contents")
			}
			return true
		})
	}
	return findings
}
