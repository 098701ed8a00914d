"""Prints the nodes of a mesh, as reported by the control node or TCP load balancer at ADDRESS.

This needs generated stubs, and a grpcio that is built with OpenSSL: see docs/api.md.
"""

import json
import sys
from pathlib import Path

import grpc
from iapmesh.v1 import api_pb2, api_pb2_grpc

# Every control node's certificate has this name. Use it only for status: see docs/api.md.
SERVER_NAME = "control.iapmesh.internal"


def main(profile_path, address):
    profile = json.loads(Path(profile_path).read_text())
    credentials = grpc.ssl_channel_credentials(
        root_certificates=profile["roots"].encode(),
        private_key=profile["key"].encode(),
        certificate_chain=profile["certificate"].encode(),
    )

    # omit_gone leaves out the nodes that have left or were revoked.
    request = api_pb2.GetStatusRequest(any_node=True, omit_gone=True)

    options = [("grpc.ssl_target_name_override", SERVER_NAME)]
    with grpc.secure_channel(address, credentials, options) as channel:
        cluster = api_pb2_grpc.ClusterServiceStub(channel)
        status = cluster.GetStatus(request, timeout=30).status

    if status.without_leader:
        sys.exit("the control node cannot reach a leader")

    for entry in status.nodes:
        print(entry.node.name, entry.node.region, "live" if entry.live else "down")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: status.py PROFILE ADDRESS")
    main(*sys.argv[1:])
