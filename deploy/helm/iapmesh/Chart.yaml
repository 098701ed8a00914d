apiVersion: v2
name: iapmesh
description: The nodes of one region of an identity-aware proxy mesh
type: application
# Both are the version of the release. docs/contributing/releasing.md says when they change.
version: 0.9.0
appVersion: 0.9.0
# Pods that terminate still serve where no other pod is left on a machine.
kubeVersion: ">=1.28.0-0"
home: https://github.com/iapmesh/iapmesh
