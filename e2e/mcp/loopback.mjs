// Keeps a program on this machine: node --import ./loopback.mjs PROGRAM.
// server-everything would listen on all addresses, and one of its tools would fetch from the internet.
import dns from "node:dns";
import http from "node:http";
import https from "node:https";
import net from "node:net";

const listen = net.Server.prototype.listen;
net.Server.prototype.listen = function (port, ...rest) {
	return listen.call(this, Number(port), "127.0.0.1", rest.find((a) => typeof a === "function"));
};

const lookup = dns.lookup;
dns.lookup = (host, ...rest) => {
	if (/^(127\.0\.0\.1|(.+\.)?localhost)$/.test(host)) {
		return lookup("127.0.0.1", ...rest);
	}
	process.nextTick(rest.at(-1), new Error(`${host} is not this machine`));
};

// The conformance suite sends the requests of its scenarios on headers as plain HTTP, whatever its --url says.
const request = http.request;
http.request = (to, ...rest) =>
	(process.argv.some((a) => a.startsWith(`https://${to.hostname}:${to.port}/`)) ? https.request : request)(to, ...rest);
