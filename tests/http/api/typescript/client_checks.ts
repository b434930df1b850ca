// Checks the reference client against one member. Failures of the network are made by replacing `fetch`.
//
// Usage: TOKEN=... node client_checks.js HOST:PORT, with an operator's token.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "./client.js";

const options = { urls: [`http://${process.argv[2]}`], token: process.env.TOKEN! };
const cluster = new Client(options);

test("a key with dot segments or reserved characters addresses only itself", async () => {
  const keys = ["odd/../config/mode", "odd/./a", "odd//a?b#c%2F+ é\u2028", "odd/.."];
  for (const key of keys) await cluster.put(key, key);
  for (const key of keys) assert.equal((await cluster.get(key))?.value, key);
  assert.deepEqual((await cluster.list("odd/")).entries.map(({ key }) => key).sort(), keys.sort());
  assert.equal(await cluster.get("config/mode"), null);
  assert.deepEqual([await cluster.delete(keys[0]), await cluster.delete(keys[0])], [true, false]);
});

test("a name that cannot be sent is refused", async () => {
  for (const key of ["", ".", ".."]) await assert.rejects(cluster.get(key), { code: "invalid-argument" });
});

test("a write whose answer a proxy has lost takes effect once", async () => {
  let attempts = 0;
  const lossy: typeof fetch = async (url, init) => {
    const response = await fetch(url, init);
    return ++attempts < 3 ? new Response("<html>Bad Gateway</html>", { status: 502 }) : response;
  };
  const answer = await new Client({ ...options, fetch: lossy }).request("POST", "/counters/once/add");
  assert.deepEqual([answer, attempts], [{ value: "1" }, 3]);
});

test("keepalives carry a session beyond its ttl", async () => {
  const session = await cluster.openSession({ ttl: 3 });
  await session.withLock("long", async (hold) => {
    await sleep(3500);
    await cluster.put("long", "done", { if_token: hold.token });
  });
  await session.close();
});

test("the deadline counts from when the request was sent, not from its answer", async () => {
  let requests = 0;
  const slowThenCut: typeof fetch = async (url, init) => {
    if (requests++ > 0) throw new TypeError("fetch failed");
    const response = await fetch(url, init);
    await sleep(600);
    return response;
  };
  const endMs = performance.now() + 1000;
  const session = await new Client({ ...options, fetch: slowThenCut }).openSession({ ttl: 1 });
  while (performance.now() < endMs + 200); // no timer runs during this pause
  assert.throws(() => session.check(), { code: "session-lost" });
  assert.ok(session.signal.aborted);
});

test("the deadline passes while the machine is suspended", async (context) => {
  const session = await cluster.openSession({ ttl: 30 });
  context.after(() => session.close());
  const hold = await session.acquire("suspended");
  const wokenMs = Date.now() + 30_000; // a suspension moves only the wall clock
  context.mock.method(Date, "now", () => wokenMs);
  assert.throws(() => hold.check(), { code: "session-lost" });
});

test("the deadline passes although the wall clock is set back", async (context) => {
  const session = await cluster.openSession({ ttl: 30 });
  context.after(() => session.close());
  const laterMs = performance.now() + 30_000;
  context.mock.method(Date, "now", () => 0);
  context.mock.method(performance, "now", () => laterMs);
  assert.throws(() => session.check(), { code: "session-lost" });
});

test("a write is not retried after a suspension that outlasts its Idempotency-Key", async (context) => {
  let attempts = 0;
  const suspending: typeof fetch = async (url, init) => {
    if (attempts++ > 0) return fetch(url, init);
    const wokenMs = Date.now() + 121_000;
    context.mock.method(Date, "now", () => wokenMs);
    throw new TypeError("fetch failed");
  };
  const writing = new Client({ ...options, fetch: suspending }).put("late", "1");
  await assert.rejects(writing, { code: "unavailable", outcome: "unknown" });
  assert.equal(attempts, 1);
});

test("a refused retry has an unknown outcome only if an earlier attempt may have taken effect", async () => {
  const refusal = (status: number, code: string) =>
    Response.json({ error: { code, message: "refused", outcome: "not-applied", details: {} } }, { status });
  const send = (method: string, ...responses: Response[]) =>
    new Client({ ...options, fetch: async () => responses.shift()! }).request(method, "/kv/refused");
  const lost = () => new Response("Bad Gateway", { status: 502 });
  const codes = { "not-authenticated": 401, "not-authorized": 403, "request-id-reused": 409, "session-lost": 410 };
  for (const [code, status] of Object.entries(codes)) {
    const [busy, refused] = [() => refusal(429, "overloaded"), () => refusal(status, code)];
    await assert.rejects(send("PUT", lost(), busy(), refused()), { code, outcome: "unknown" });
    await assert.rejects(send("PUT", busy(), refused()), { code, outcome: "not-applied" });
    await assert.rejects(send("GET", lost(), refused()), { code, outcome: "not-applied" });
  }
  await assert.rejects(send("PUT", lost(), refusal(409, "compare-failed")), { outcome: "not-applied" });
});

test("a write that the end of its session interrupts has an unknown outcome", async () => {
  const session = await cluster.openSession();
  const acquiring = session.request("POST", "/locks/interrupted/acquire");
  await Promise.all([assert.rejects(acquiring, { code: "session-lost", outcome: "unknown" }), session.close()]);
});

test("a claim that has expired before its retry is answered is not returned", async (context) => {
  let claims = 0;
  const lossy: typeof fetch = async (url, init) => {
    const response = await fetch(url, init);
    if (!String(url).includes("/claim?") || claims++ > 0) return response;
    const readItem = () => cluster.request<{ state: string }>("GET", "/queues/late/items/a");
    while ((await readItem()).state === "claimed") await sleep(50);
    throw new TypeError("fetch failed");
  };
  await cluster.enqueue("late", "work", { id: "a" });
  const session = await new Client({ ...options, fetch: lossy }).openSession();
  context.after(() => session.close());
  assert.equal(await session.claim("late", { visibility: 1, timeoutS: 0 }), null);
  const claim = (await session.claim("late", { visibility: 60 }))!;
  assert.equal(claim.attempts, 2);
  assert.ok(claim.expires_in! > 0);
  await claim.ack();
});

test("a hold's signal aborts when the cluster cannot be reached", async () => {
  let isCut = false;
  const cuttable: typeof fetch = (url, init) => (isCut ? Promise.reject(new TypeError("cut")) : fetch(url, init));
  const hold = await (await new Client({ ...options, fetch: cuttable }).openSession({ ttl: 2 })).acquire("cut");
  isCut = true;
  await once(hold.signal, "abort");
  assert.equal(hold.signal.reason.code, "session-lost");
});

test("a broken lock is noticed and released", async () => {
  const session = await cluster.openSession({ ttl: 3 });
  const broken = session.withLock("broken", async (hold) => {
    await Promise.all([
      once(hold.signal, "abort"),
      cluster.request("POST", "/locks/broken/break", { body: { reason: "test" } }),
    ]);
  });
  await assert.rejects(broken, { code: "not-holder" });
  await session.acquire("broken", 0);
  await session.close();
});

test("a poll that ends early is repeated until the caller's own timeout", async () => {
  let polls = 0;
  const impatient: typeof fetch = (url, init) => {
    polls += Number(String(url).includes("wait="));
    return fetch(String(url).replace(/wait=[\d.]+/, "wait=0.01"), init);
  };
  const holder = await cluster.openSession();
  const waiter = await new Client({ ...options, fetch: impatient }).openSession();
  const hold = await holder.acquire("polled");
  await assert.rejects(waiter.acquire("polled", 0.1), { code: "wait-timeout" });
  assert.equal(await waiter.claim("empty", { timeoutS: 0.1 }), null);
  const [waiting, before] = [waiter.acquire("polled"), polls];
  while (polls < before + 3) await sleep(10);
  await hold.release();
  assert.ok(BigInt((await waiting).token) > BigInt(hold.token));
  await Promise.all([holder.close(), waiter.close()]);
});

test("a watch that is cut off again and again yields each change once", async () => {
  const brief: typeof fetch = (url, init) => fetch(`${url}&wait=0.02`, init);
  const { revision } = await cluster.list("watched/");
  const values = Array.from({ length: 20 }, (_, number) => `${number}\n\n\u2028`);
  const writing = (async () => {
    for (const value of values) await cluster.put("watched/key", value).then(() => sleep(10));
  })();
  const seen = [];
  const watcher = new Client({ ...options, fetch: brief });
  for await (const { changes } of watcher.watch({ prefix: "watched/", since_revision: revision })) {
    if (seen.push(changes[0].entry?.value) === values.length) break;
  }
  await writing;
  assert.deepEqual(seen, values);
});

test("a watch ends when its signal aborts, and throws when it is refused", async () => {
  const stop = new AbortController();
  setTimeout(() => stop.abort(), 100);
  assert.ok((await cluster.watch({ key: "quiet" }, stop.signal).next()).done);
  await assert.rejects(new Client({ ...options, token: "wrong" }).watch({}).next(), { code: "not-authenticated" });
});
