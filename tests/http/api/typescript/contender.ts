// Takes a lock and works on a queue through the JSON API, as docs/http.md tells a client to, and writes what it does to a
// journal. test_typescript.py generates api.d.ts from /v1/openapi.json, and checks the journal.
//
// Usage: TOKEN=... node contender.js DIRECTORY HOST:PORT...
// It stops adding work when DIRECTORY/stop exists, and exits when DIRECTORY/done exists.

import { randomUUID } from "node:crypto";
import { appendFileSync, existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import createClient, { type Client } from "openapi-fetch";
import type { paths } from "./api.js";

const TTL_S = 60;
const WAIT_S = 2;
// A request is abandoned after one of these times, so that many are cut off while they wait or are being answered.
const TIMEOUTS_MS = [10, 100, 5000, 5000];

const [directory, ...addresses] = process.argv.slice(2);
const members = addresses.map((address) =>
  createClient<paths>({ baseUrl: `http://${address}`, headers: { Authorization: `Bearer ${process.env.TOKEN}` } }),
);

const pick = <T>(choices: T[]): T => choices[Math.floor(Math.random() * choices.length)];
const note = (event: string, detail: string) => appendFileSync(`${directory}/journal`, `typescript ${event} ${detail}\n`);
const isTold = (word: "stop" | "done") => existsSync(`${directory}/${word}`);

type Result<T> = { data?: T; error?: { error: { code: string; message: string } }; response: Response };
type Send<T> = (member: Client<paths>, id: { "Idempotency-Key": string }, signal: AbortSignal) => Promise<Result<T>>;

class Refusal extends Error {
  constructor(
    readonly code: string,
    message: string,
  ) {
    super(`${code}: ${message}`);
  }
}

/** Send a request under one id to random members, until one of them gives a definite answer. */
async function request<T>(send: Send<T>): Promise<T> {
  const id = { "Idempotency-Key": randomUUID() };
  for (;;) {
    const result = await send(pick(members), id, AbortSignal.timeout(pick(TIMEOUTS_MS))).catch(() => undefined);
    if (result === undefined || [429, 503].includes(result.response.status)) {
      note("retry", id["Idempotency-Key"]);
      await sleep(Math.random() * 20);
    } else if (result.error !== undefined) {
      throw new Refusal(result.error.error.code, result.error.error.message);
    } else {
      return result.data as T;
    }
  }
}

class Session {
  private constructor(
    readonly header: { "Tauraft-Session": string },
    private sentMs: number,
  ) {}

  static async open(): Promise<Session> {
    const sentMs = performance.now();
    const opened = await request((member, header, signal) =>
      member.POST("/v1/sessions", { params: { header }, body: { ttl: TTL_S }, signal }),
    );
    return new Session({ "Tauraft-Session": opened.session }, sentMs);
  }

  get isPastDeadline(): boolean {
    return performance.now() >= this.sentMs + TTL_S * 970;
  }

  async keepAlive(): Promise<void> {
    while (!isTold("done")) {
      const sentMs = performance.now();
      await request((member, _, signal) => member.POST("/v1/session/keepalive", { params: { header: this.header }, signal }));
      this.sentMs = sentMs;
      await sleep(2000);
    }
  }
}

async function contend(session: Session): Promise<void> {
  const path = { name: "shared" };
  while (!isTold("stop")) {
    let token: string;
    try {
      ({ token } = await request((member, id, signal) =>
        member.POST("/v1/locks/{name}/acquire", {
          params: { path, query: { wait: WAIT_S }, header: { ...id, ...session.header } },
          signal,
        }),
      ));
    } catch (error) {
      if (error instanceof Refusal && error.code === "wait-timeout") continue;
      throw error;
    }
    if (session.isPastDeadline) throw new Error("the session was not renewed in time");
    note("enter", token);
    await sleep(Math.random() * 50);
    note("leave", token);
    // This fails with not-holder if a disconnect has withdrawn the grant.
    await request((member, id, signal) =>
      member.POST("/v1/locks/{name}/release", {
        params: { path, header: { ...id, ...session.header } },
        body: { token },
        signal,
      }),
    );
  }
}

async function produce(): Promise<void> {
  for (let number = 0; !isTold("stop"); number++) {
    // The item has no id of its own, so only the request id keeps a retry from adding it twice.
    const body = `typescript-${number}`;
    await request((member, header, signal) =>
      member.POST("/v1/queues/{queue}/items", { params: { path: { queue: "jobs" }, header }, body: { body }, signal }),
    );
    note("put", body);
    await sleep(100);
  }
}

async function consume(session: Session): Promise<void> {
  while (!isTold("done")) {
    const { claims } = await request((member, id, signal) =>
      member.POST("/v1/queues/{queue}/claim", {
        params: { path: { queue: "jobs" }, query: { wait: WAIT_S }, header: { ...id, ...session.header } },
        body: { visibility: 3600 },
        signal,
      }),
    );
    for (const { token, body } of claims) {
      await request((member, header, signal) =>
        member.POST("/v1/claims/{token}/ack", { params: { path: { token }, header }, signal }),
      );
      note("ack", String(body));
    }
  }
}

const sessions = [await Session.open(), await Session.open()];
await Promise.all([
  ...sessions.flatMap((session) => [session.keepAlive(), consume(session)]),
  Promise.all([...sessions.map(contend), produce()]).then(() => note("stopped", "now")),
]);
