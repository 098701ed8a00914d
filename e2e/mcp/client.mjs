// Uses a server with an official TypeScript client, which gets nothing but the address.
//
//   node client.mjs sdk|client REVISION URL ALLOWED_TOOL REFUSED_TOOL
//
// It prints "open ADDRESS" for the user's browser, and at last "result JSON".
import { once } from "node:events";
import http from "node:http";

const [library, revision, url, allowed, refused] = process.argv.slice(2);
const { Client, StreamableHTTPClientTransport, UnauthorizedError } =
	library === "client"
		? await import("@modelcontextprotocol/client")
		: {
				...(await import("@modelcontextprotocol/sdk/client/index.js")),
				...(await import("@modelcontextprotocol/sdk/client/auth.js")),
				...(await import("@modelcontextprotocol/sdk/client/streamableHttp.js")),
			};

const callback = http.createServer((_, res) => res.end("You can close this page.")).listen(0, "127.0.0.1");
await once(callback, "listening");
const returned = once(callback, "request");
const redirectUrl = `http://127.0.0.1:${callback.address().port}/callback`;
const kept = {};
const authProvider = {
	redirectUrl,
	clientMetadata: {
		client_name: "test",
		redirect_uris: [redirectUrl],
		grant_types: ["authorization_code", "refresh_token"],
		token_endpoint_auth_method: "none",
	},
	clientInformation: () => kept.client,
	saveClientInformation: (v) => void (kept.client = v),
	tokens: () => kept.tokens,
	saveTokens: (v) => void (kept.tokens = v),
	codeVerifier: () => kept.verifier,
	saveCodeVerifier: (v) => void (kept.verifier = v),
	discoveryState: () => kept.discovery,
	saveDiscoveryState: (v) => void (kept.discovery = v),
	redirectToAuthorization: (address) => console.log(`open ${address}`),
};

let client, transport;
function connect() {
	const options = revision >= "2026" ? { versionNegotiation: { mode: { pin: revision } } } : { supportedProtocolVersions: [revision] };
	client = new Client({ name: "test", version: "1" }, options);
	transport = new StreamableHTTPClientTransport(new URL(url), { authProvider });
	return client.connect(transport);
}

await connect().then(
	() => Promise.reject(new Error("connected without a sign-in")),
	(e) => (e instanceof UnauthorizedError ? null : Promise.reject(e)),
);
const query = new URL((await returned)[0].url, redirectUrl).searchParams;
await transport.finishAuth(query.get("code"), query.get("iss"));
await connect();

const call = (name) => client.callTool({ name, arguments: { message: "hello" } }).then((r) => r.content[0].text, (e) => `error: ${e.message}`);
const result = { revision: transport.protocolVersion, tools: (await client.listTools()).tools.map((t) => t.name) };
result.refused = await call(refused);
const first = kept.tokens.refresh_token;
kept.tokens = { ...kept.tokens, access_token: "expired" };
result.allowed = await call(allowed);
if (kept.tokens.refresh_token === first) {
	throw new Error(`the refresh token did not rotate: ${result.allowed}`);
}
await transport.terminateSession();
console.log(`result ${JSON.stringify(result)}`);
process.exit(0);
