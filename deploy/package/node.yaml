# One node of a mesh. All fields: https://github.com/iapmesh/iapmesh/blob/main/docs/configuration.md
#
# Fill in what is in capital letters, then:
#   iapmesh check --config /etc/iapmesh/node.yaml
#   systemctl enable --now iapmesh

name: NAME                                  # of this node, such as px-1. It cannot change later
region: REGION                              # such as eu-west. It cannot change later
roles: [proxy]                              # control, proxy, aggregator

listen:
  mesh: 0.0.0.0:7443                        # for other nodes and administrators
  gossip: 0.0.0.0:7946                      # TCP and UDP
  proxy: 0.0.0.0:443                        # for users
  # console: 0.0.0.0:8443                   # on control nodes, for administrators: see console.md
  ops: 127.0.0.1:9464                       # /readyz and /metrics

advertise:                                  # where others reach this node
  mesh: HOST:7443
  gossip: HOST:7946
  proxy: HOST:443

# The mesh to join. The first node of a new mesh needs no `join`: create the mesh with `iapmesh init`.
join:
  addresses: [CONTROL-NODE:7443]
  key: {credential: join-key}               # systemd reads it from /etc/credstore/iapmesh-join-key

tls:
  certificates:                             # the user iapmesh must be able to read both files
    - {cert_file: /etc/iapmesh/tls.crt, key_file: /etc/iapmesh/tls.key}
