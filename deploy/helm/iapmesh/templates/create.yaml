{{- $name := printf "%s-create" .Release.Name }}
{{- $meshSecret := printf "%s-created" .Release.Name }}
{{- /*
Where lookups are unavailable, as in Argo CD, the Job runs on every sync. It finds the existing mesh and changes
nothing.
*/}}
{{- if and .Values.create.trustDomain (dig "job" true .Values.create) (not (lookup "v1" "Secret" .Release.Namespace $meshSecret)) }}
{{- $profileSecret := printf "%s-admin" .Release.Name }}
{{- $aggregatorSecret := include "iapmesh.aggregatorSecret" . }}
{{- $requiresToken := ne (toString .Values.create.token) "never" }}
{{- $account := $name }}
{{- if and .Values.config.seal (ne .Values.serviceAccountName "default") }}
  {{- /* The Job encrypts the first volume, so it must authenticate to the key provider as the nodes do. */}}
  {{- $account = .Values.serviceAccountName }}
{{- else }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "iapmesh.objectLabels" . | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
---
# The Secrets do not belong to the release: no upgrade, rollback or uninstall touches them.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "iapmesh.objectLabels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ list $meshSecret $profileSecret .Values.join.secret $aggregatorSecret | toJson }}
    verbs: [get, create, patch] # server-side apply needs create and patch, and limits both to the names
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "iapmesh.objectLabels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so each attempt has a name of its own.
  name: {{ $name | trunc 56 }}-{{ list (omit .Values "ingressController") .Release.Revision .Chart.Version | toJson | sha256sum | trunc 6 }}
  labels: {{- include "iapmesh.objectLabels" . | nindent 4 }}
  annotations: # It is no hook for Helm, because it must run while Helm waits for the pods.
    argocd.argoproj.io/hook: Sync
    argocd.argoproj.io/hook-delete-policy: BeforeHookCreation,HookSucceeded
spec:
  activeDeadlineSeconds: {{ .Values.create.activeDeadlineSeconds | default 900 | int }}
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: # not those of the nodes, so that no Service finds it
        app.kubernetes.io/name: iapmesh-create
        app.kubernetes.io/instance: {{ .Release.Name }}
        {{- include "iapmesh.podLabels" . | nindent 8 }}
      annotations: {{- include "iapmesh.podAnnotations" (include "iapmesh.groups" . | fromJsonArray | first) | nindent 8 }}
    spec:
      {{- include "iapmesh.pod" . | nindent 6 }}
      serviceAccountName: {{ $account }}
      automountServiceAccountToken: true
      restartPolicy: Never
      affinity: # It uses the disk of the first pod, which only one machine can mount.
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {statefulset.kubernetes.io/pod-name: {{ .Release.Name }}-0}
      containers:
        - name: create
          {{- include "iapmesh.container" . | nindent 10 }}
          args:
            - init-kubernetes
            {{- include "iapmesh.flags" (list . (printf "%s-0" .Release.Name)) | nindent 12 }}
            - --trust-domain={{ .Values.create.trustDomain }}
            - --key-ttl={{ .Values.create.keyTTL | default "365d" }}
            {{- with .Values.create.leaveAfter }}
            - --leave-after={{ . }}
            {{- end }}
            {{- if $requiresToken }}
            - --require-token
            {{- end }}
            - --mesh-secret={{ $meshSecret }}
            - --profile-secret={{ $profileSecret }}
            - --join-secret={{ .Values.join.secret }}
            - --aggregator-secret={{ $aggregatorSecret }}
            {{- range until (int .Values.replicas) }}
            - --control-nodes={{ $.Release.Name }}-{{ . }}.{{ include "iapmesh.domain" $ }}:7443
            {{- end }}
          env:
            {{- if $requiresToken }}
            {{- /* Include the kubernetesAccess service account, so that a later upgrade can enable that feature. */}}
            {{- $accounts := concat (list .Values.serviceAccountName (include "iapmesh.gatewayAccount" .)) (.Values.create.serviceAccounts | default list) }}
            - {name: IAPMESH_JOIN_ACCOUNTS, value: {{ $accounts | uniq | join " " | quote }}}
            - {name: IAPMESH_AGGREGATOR_ACCOUNTS, value: {{ quote .Values.serviceAccountName }}}
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          volumeMounts: {{- include "iapmesh.mounts" . | nindent 12 }}
      volumes:
        {{- include "iapmesh.volumes" . | nindent 8 }}
        - name: data
          persistentVolumeClaim: {claimName: data-{{ .Release.Name }}-0}
{{- end }}
