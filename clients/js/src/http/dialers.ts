/** Opens plain, encrypted and tunnelled sockets. */
import { Agent } from "node:https";
import * as net from "node:net";
import * as tls from "node:tls";

import type { Dialer } from "./connection.js";

const TCP_KEEPALIVE_MS = 1_000;

export function plainDialer(url: URL): Dialer {
  return (done) => {
    const socket = configure(net.connect(addressOf(url, 80)));
    done(null, socket);
    return socket;
  };
}

export function tlsDialer(url: URL, currentContext: () => tls.SecureContext): Dialer {
  // A session keeps the identity of its certificate, so it is resumed only with the same context.
  const sessions = new WeakMap<tls.SecureContext, Buffer>();
  return (done) => {
    const secureContext = currentContext();
    const socket = tls.connect({ ...tlsAddressOf(url), secureContext, session: sessions.get(secureContext) });
    socket.on("session", (session) => sessions.set(secureContext, session));
    socket.on("error", () => sessions.delete(secureContext));
    done(null, configure(socket));
    return socket;
  };
}

/** Connects through the proxy in `proxyEnv`. Its agent only opens the tunnels, and pools nothing. */
export function tunnelDialer(url: URL, currentContext: () => tls.SecureContext, proxyEnv: NodeJS.ProcessEnv): Dialer {
  const agent = new Agent({ keepAlive: true, proxyEnv });
  return (done) => {
    const options = { ...tlsAddressOf(url), secureContext: currentContext() };
    return configure(agent.createConnection(options, (error, socket) => done(error, socket as net.Socket)) as net.Socket);
  };
}

function addressOf(url: URL, defaultPort: number): { host: string; port: number } {
  return { host: url.hostname.replace(/^\[|\]$/g, ""), port: Number(url.port || defaultPort) };
}

function tlsAddressOf(url: URL): tls.ConnectionOptions {
  const address = addressOf(url, 443);
  // RFC 6066 forbids an IP address as the server name.
  return { ...address, servername: net.isIP(address.host) ? undefined : address.host };
}

function configure(socket: net.Socket): net.Socket {
  return socket.setNoDelay().setKeepAlive(true, TCP_KEEPALIVE_MS);
}
