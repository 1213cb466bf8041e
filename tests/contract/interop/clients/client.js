// The scenario of test_clients.py with fetch, for Node and for browsers.

async function scenario(url, upload) {
  const post = async (body, headers) => (await fetch(url, {method: "POST", body, headers})).text();
  const receipt = await post("hello", {"Sprawl-Key": "auth0|123", "Sprawl-Header-tenant_id": "7"});
  const page = await fetch(`${url}?key=auth0|123&wait=30s&from=time:2020-01-01T00:00:00+02:00`);
  const stream = await fetch(url, {headers: {Accept: "text/event-stream"}});
  const reader = stream.body.pipeThrough(new TextDecoderStream()).getReader();
  let events = "";
  while (!/^data:.*\n/m.test(events)) {
    const {done, value} = await reader.read();
    if (done) throw new Error(`the stream ended: ${events}`);
    events += value;
  }
  await reader.cancel();
  const results = await post(upload, {"Content-Type": "application/x-ndjson"});
  return [receipt, await page.text(), events.match(/^data:.*/m)[0], results].join("\n");
}

if (globalThis.process) {
  scenario(process.argv[2], require("node:fs").readFileSync(process.argv[3])).then(console.log);
}
