# README.md says how to begin. values.schema.json checks what you set.

image: ""                   # required: the image of `make release`, in your registry
imagePullSecrets: []        # names of Secrets
region: ""                  # required, such as eu-west. It cannot change later
roles: [control, proxy]     # control, proxy, aggregator. Later you can add only aggregator, with `iapmesh node add-role` for each pod
replicas: 3
dialOut: false              # proxies behind NAT: they listen for nobody, and need roles: [proxy]. It cannot change later
entrance: ""                # such as sites.example.com: the name that sites dial. With dialOut, these pods dial it; without, their Service offers it

# To create a mesh. It is created once, and the value can stay.
create:
  trustDomain: ""           # such as mesh.example.com
  keyTTL: 365d              # for how long new pods can join with the keys that the Job stores. At most 366d
  leaveAfter: ""            # such as 10m: pods with roles: [proxy] that join with its key leave after this silence. Empty: after seven days
  token: auto               # auto: the keys demand a token of the pod, if the mesh can verify it. always: or the Job fails. never: the keys alone admit nodes
  serviceAccounts: []       # more accounts of this namespace whose pods may use the key in join.secret, such as those of a second release

# Pods of their own that store the audit log.
aggregator:
  # enabled: true           # default: true if this release creates the mesh, and `roles` has no aggregator
  replicas: 1
  storageSize: 50Gi         # see `storage`
  joinAudience: ""          # as join.audience, for the key in the Secret RELEASE-aggregator-join

join:
  secret: iapmesh-join      # a Secret with a provisioning key in `key`. Each pod with a new disk needs it
  addresses: []             # nodes of a mesh that exists already, such as control.mesh.example.com:7443
  audience: ""              # if the key demands a token: iapmesh:join:KEY-NAME@TRUST-DOMAIN. Default: `audience` of the Secret, or that of the Job's key

# Nodes and administrators outside the cluster reach each pod at POD.nodesDomain. Empty: this is not necessary.
nodesDomain: ""             # such as eu-west.mesh.example.com

tlsSecrets: []              # names of Secrets of type kubernetes.io/tls: the certificates that users see

acme:                       # for certificates that the mesh obtains itself. Also set `acme` in the mesh's Settings
  enabled: false            # opens port 80, and tlsSecrets may be empty

console:                    # port 8443 of the Service RELEASE-console. Also set `console` in the mesh's Settings
  enabled: false            # needs the role control, and its certificate in tlsSecrets
  serviceType: ClusterIP
  annotations: {}

# For kubectl through the mesh: the proxies get a service account that can impersonate ANYBODY in this cluster.
kubernetesAccess:
  name: ""                  # the route's kubernetes.proxy_token, such as prod. Empty: they get no token
  groups: []                # the groups of the mesh that the route can select, such as okta/sre

service:                    # for users, port 443
  type: LoadBalancer
  annotations: {}
  externalTrafficPolicy: Local
proxyProtocol: []           # CIDRs of load balancers that send PROXY headers

# How long a pod still serves as before when it is told to stop. It must be longer than your load balancer needs
# to notice this.
stopDelaySeconds: 30

# Kubernetes cannot change these two in a StatefulSet. README.md says how to get larger disks.
storage:
  size: 10Gi
  className: ""             # empty: the default class of the cluster

# More fields of node.yaml: audit, control, log, rotate, seal, store, tracing.
# The aggregator gets audit, log and seal. audit.bucket, audit.export, audit.keep and audit.keep_bytes go only to aggregators.
config:
  log: {format: json}

mountSecrets: []            # names of Secrets with files that `config` names: /run/iapmesh/secrets/NAME/KEY
env: []                     # more environment variables, as Kubernetes writes them
serviceAccountName: default # the pods get no token for the cluster's API
resources:
  requests: {cpu: 250m, memory: 256Mi}
nodeSelector: {}
tolerations: []

networkPolicy:
  enabled: true             # closes the port for metrics, which has no authentication
  metricsFrom: []           # who may read them, as Kubernetes writes peers: [{namespaceSelector: {…}}]
  consoleFrom: []           # who may reach the console. Empty: everybody who reaches its Service
