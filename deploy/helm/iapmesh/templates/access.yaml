{{- /* The service account that the proxies use to impersonate users in this cluster. */}}
{{- if (.Values.kubernetesAccess).name }}
{{- $account := include "iapmesh.gatewayAccount" . }}
{{- $role := printf "iapmesh:%s:%s" .Release.Namespace $account }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  labels: {{- include "iapmesh.objectLabels" . | nindent 4 }}
  {{- with (.Values.serviceAccount).annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role | quote }}
  labels: {{- include "iapmesh.objectLabels" . | nindent 4 }}
rules:
  - {verbs: [impersonate], apiGroups: [""], resources: [users]}
  - {verbs: [impersonate], apiGroups: [authentication.k8s.io], resources: [userextras/email, userextras/request-id]}
  {{- /* Without resourceNames, the rule would allow impersonating any group. */}}
  {{- with .Values.kubernetesAccess.groups }}
  - verbs: [impersonate]
    apiGroups: [""]
    resources: [groups]
    resourceNames:
      {{- range . }}
      - {{ printf "iapmesh:%s" . | quote }}
      {{- end }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role | quote }}
  labels: {{- include "iapmesh.objectLabels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role | quote }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
