import { once } from "node:events";
import http from "node:http";
import { json, text } from "node:stream/consumers";

export const never = () => new Promise(() => {});

/**
 * Starts an HTTP proxy, and returns its URL. `handle` returns a response, or undefined to reset the
 * connection. A forwarded request stays open after its client has disconnected.
 */
export async function startProxy(t, upstream, handle) {
  const serve = async (request, response) => {
    const body = await json(request);
    const route = body.calls?.[0].route ?? request.url.replace("/api/v1/", "");
    const forward = async () => {
      const url = upstream.replace("lockkeeper:", "http:") + request.url;
      const sent = http.request(url, { method: "POST", headers: request.headers });
      const [reply] = await once(sent.end(JSON.stringify(body)), "response");
      const headers = Object.entries(reply.headers).filter(([it]) => it.startsWith("lockkeeper-"));
      return { status: reply.statusCode, headers, text: await text(reply) };
    };
    const reply = await handle({ route, body, forward });
    if (reply) response.writeHead(reply.status, reply.headers?.flat()).end(reply.text);
    else response.destroy();
  };
  const proxy = http.createServer((...pair) => serve(...pair).catch(() => pair[1].destroy()));
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  t.after(() => proxy.close().closeAllConnections());
  return `lockkeeper://127.0.0.1:${proxy.address().port}`;
}

export function joinUrls(...urls) {
  return urls.join(",").replaceAll(",lockkeeper://", ",");
}
