/** Opens plain, encrypted and tunnelled sockets. */
import * as http from "node:http";
import * as https from "node:https";
import * as net from "node:net";
import { unescape } from "node:querystring";
import * as tls from "node:tls";

import type { Dialer } from "./connection.js";

const TCP_KEEPALIVE_MS = 1_000;

export function plainDialer(url: URL): Dialer {
  return (done) => {
    const socket = configure(net.connect(addressOf(url, 80)));
    done(socket);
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
    done(configure(socket));
    return socket;
  };
}

/** Connects through a CONNECT tunnel of `proxy`. */
export function tunnelDialer(url: URL, currentContext: () => tls.SecureContext, proxy: URL): Dialer {
  const authority = `${url.hostname}:${url.port || 443}`;
  const headers: Record<string, string> = { Host: authority, Connection: "keep-alive" };
  if (proxy.username || proxy.password) {
    const login = `${unescape(proxy.username)}:${unescape(proxy.password)}`;
    headers["Proxy-Authorization"] = `Basic ${Buffer.from(login).toString("base64")}`;
  }
  const [client, address] = proxy.protocol === "https:" ? [https, tlsAddressOf(proxy)] : [http, addressOf(proxy, 80)];
  return (done) => {
    const secureContext = currentContext();
    // An undefined server name would be taken from the Host header, which names the node.
    const request = client.request({ servername: "", ...address, method: "CONNECT", path: authority, headers, agent: false });
    request.on("error", done).on("connect", ({ statusCode }, socket) => {
      if (statusCode === 200) return done(tls.connect({ ...tlsAddressOf(url), secureContext, socket: configure(socket) }));
      socket.destroy();
      done(new Error(`the proxy ${proxy.host} rejected a tunnel to ${authority} with status ${statusCode}`));
    });
    return request.end();
  };
}

function addressOf(url: URL, defaultPort: number): { host: string; port: number } {
  return { host: url.hostname.replace(/^\[|\]$/g, ""), port: Number(url.port || defaultPort) };
}

function tlsAddressOf(url: URL): { host: string; port: number; servername?: string } {
  const address = addressOf(url, 443);
  // RFC 6066 forbids an IP address as the server name.
  return net.isIP(address.host) ? address : { ...address, servername: address.host };
}

function configure(socket: net.Socket): net.Socket {
  return socket.setNoDelay().setKeepAlive(true, TCP_KEEPALIVE_MS);
}
