// Prints the nodes of a mesh, as reported by the control node or TCP load balancer at ADDRESS.
//
//   node status.mjs PROFILE ADDRESS
import { readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";

import grpc from "@grpc/grpc-js";
import protoLoader from "@grpc/proto-loader";

// Every control node's certificate has this name. Use it only for status: see docs/api.md.
const serverName = "control.iapmesh.internal";
const protoDir = fileURLToPath(new URL("../../../proto", import.meta.url));

const [profilePath, address] = process.argv.slice(2);
if (!address) {
  console.error("usage: node status.mjs PROFILE ADDRESS");
  process.exit(2);
}

const profile = JSON.parse(readFileSync(profilePath, "utf8"));
const credentials = grpc.credentials.createSsl(
  Buffer.from(profile.roots),
  Buffer.from(profile.key),
  Buffer.from(profile.certificate),
);

const definition = protoLoader.loadSync("iapmesh/v1/api.proto", { includeDirs: [protoDir], defaults: true });
const { ClusterService } = grpc.loadPackageDefinition(definition).iapmesh.v1;
const cluster = new ClusterService(address, credentials, { "grpc.ssl_target_name_override": serverName });

// omitGone leaves out the nodes that have left or were revoked.
cluster.getStatus({ anyNode: true, omitGone: true }, { deadline: Date.now() + 30_000 }, (error, response) => {
  cluster.close();
  if (error) {
    console.error(error.message);
    process.exit(1);
  }
  if (response.status.withoutLeader) {
    console.error("the control node cannot reach a leader");
    process.exit(1);
  }

  for (const { node, live } of response.status.nodes) {
    console.log(node.name, node.region, live ? "live" : "down");
  }
});
