// Takes a lock and works on a queue with the reference client, and writes what it does to a journal, which
// test_typescript.py checks. That test copies examples/client.ts next to this file.
//
// Usage: TOKEN=... node contender.js DIRECTORY HOST:PORT...
// It stops adding work when DIRECTORY/stop exists, and exits when DIRECTORY/done exists.

import { appendFileSync, existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, type Session } from "./client.js";

const NAME = process.env.CONTENDER ?? "typescript";
const TTL_S = 60;
const WAIT_S = 2;
// An attempt is cut off after one of these times, so that many are lost while they wait or are being answered.
const CUTS_MS = [10, 100, 5000, 5000];

const [directory, ...addresses] = process.argv.slice(2);
const note = (event: string, detail: string) => appendFileSync(`${directory}/journal`, `${NAME} ${event} ${detail}\n`);
const isTold = (word: "stop" | "done") => existsSync(`${directory}/${word}`);

const unreliableFetch: typeof fetch = async (url, init) => {
  const cut = new AbortController();
  init?.signal?.addEventListener("abort", () => cut.abort());
  setTimeout(() => cut.abort(), CUTS_MS[Math.floor(Math.random() * CUTS_MS.length)]).unref();
  const headers = new Headers(init?.headers);
  if (process.env.POLL_S) headers.set("Tauraft-Max-Wait", process.env.POLL_S);
  try {
    return await fetch(url, { ...init, headers, signal: cut.signal });
  } catch (error) {
    note("retry", headers.get("Idempotency-Key") ?? "-");
    throw error;
  }
};

const urls = addresses.map((address) => `http://${address}`);
const cluster = new Client({ urls, token: process.env.TOKEN!, fetch: unreliableFetch });

async function contend(session: Session): Promise<void> {
  while (!isTold("stop")) {
    await session.withLock("shared", async ({ token }) => {
      note("enter", token);
      await sleep(Math.random() * 50);
      // This fails with not-holder if a disconnect has withdrawn the grant.
      await cluster.put("holder", token, { if_token: token });
      note("leave", token);
    });
  }
}

async function produce(): Promise<void> {
  for (let number = 0; !isTold("stop"); number++) {
    // The item has no id of its own, so only the request id keeps a retry from adding it twice.
    await cluster.enqueue("jobs", `${NAME}-${number}`);
    note("put", `${NAME}-${number}`);
    await sleep(100);
  }
}

async function consume(session: Session): Promise<void> {
  while (!isTold("done")) {
    const claim = await session.claim("jobs", { visibility: 3600, timeoutS: WAIT_S });
    if (claim === null) continue;
    await claim.ack();
    note("ack", String(claim.body));
  }
}

const sessions = [await cluster.openSession({ ttl: TTL_S }), await cluster.openSession({ ttl: TTL_S })];
await Promise.all([
  ...sessions.map(consume),
  Promise.all([...sessions.map(contend), produce()]).then(() => note("stopped", "now")),
]);
await Promise.all(sessions.map((session) => session.close()));
