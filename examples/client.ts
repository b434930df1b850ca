// A client of tauraft's JSON API, to copy into your project and adapt. It has no dependencies, and runs on Node.js 26 and
// later once it is compiled, for example with tsc or esbuild. docs/http/json-api.md explains the rules that it follows.
//
//     const cluster = new Client({ urls: ["https://db1:8080", "https://db2:8080", "https://db3:8080"], token });
//     const session = await cluster.openSession();
//     await session.withLock("report", async (hold) => {
//       await cluster.put("report/status", "done", { if_token: hold.token });
//     });
//     await session.close();
//
// Revisions and fencing tokens are decimal strings. Convert them with BigInt before you compare them.

// The cluster remembers an Idempotency-Key for 120 s. A later retry could take effect twice, so retries stop well before.
const RETRY_S = 60;
// One long poll asks for this long, which is below the default timeouts of common proxies.
const POLL_S = 20;
// The server sends a heartbeat on each watch every 15 s.
const SILENCE_S = 35;
// 502 and 504 come from a proxy that has lost its member.
const RETRIED_STATUSES = [408, 429, 502, 503, 504];

export interface ClientOptions {
  /** The base URL of each member, or of a proxy in front of them. */
  urls: string[];
  /** An API token, from `tauraft key token`. */
  token: string;
  /** The cluster to address, if the servers have several. */
  namespace?: string;
  /** How long one member may take to answer before the next one is tried. The default is 10 s. */
  timeoutS?: number;
  /** Replaces the global `fetch`, for example to log requests. */
  fetch?: typeof fetch;
}

export interface RequestOptions {
  query?: Record<string, string | number | boolean | undefined>;
  body?: object;
  /** The secret of the session in which the request runs. */
  session?: string;
  /** How long the server may wait, for a lock for example. */
  waitS?: number;
  timeoutS?: number;
  /** Stops the request and its retries. A write may have taken effect nevertheless. */
  signal?: AbortSignal;
}

export interface Entry {
  key: string;
  /** The value as text, or null if it is not UTF-8. */
  value: string | null;
  value_base64: string;
  revision: string;
}

export interface KeyChanges {
  revision: string;
  changes: { type: "put" | "delete" | "expire"; key: string; entry: Entry | null }[];
  /** If true, changes were lost: list the keys again, and ignore the events up to the revision of that listing. */
  missed: boolean;
}

export interface Hold {
  /** The fencing token. Pass it with every write that the lock protects. */
  token: string;
  /** Aborts when the lock is released, lost or broken by an operator. Stop the work then. */
  signal: AbortSignal;
  /** Throw if the lock may be lost. Unlike `signal`, this reads the clock, so it is also right just after a pause. */
  check(): void;
  release(): Promise<void>;
}

export interface Claim {
  token: string;
  id: string;
  body: string | null;
  body_base64: string;
  headers: Record<string, string>;
  attempts: number;
  /** The seconds that were left when the server answered, or null if unknown. After a retry, few may be left. */
  expires_in: number | null;
  /** Remove the item from the queue. This fails with `stale-claim` if the claim has ended. */
  ack(): Promise<void>;
  /** Return the item to the queue as a failed attempt. With `backoff`, the delay doubles with each attempt. */
  nack(options?: { delay?: number; backoff?: boolean; reason?: string }): Promise<void>;
  /** Make the claim expire `seconds` from now. */
  extend(seconds: number): Promise<void>;
}

/** A request has failed. `outcome` is "unknown" if the request may have taken effect. */
export class TauraftError extends Error {
  override name = "TauraftError";
  code: string;
  outcome: "not-applied" | "unknown";
  details: Record<string, unknown>;

  constructor(code: string, message: string, outcome: TauraftError["outcome"] = "not-applied", details = {}) {
    super(`${code}: ${message}`);
    this.code = code;
    this.outcome = outcome;
    this.details = details;
  }
}

/** Sends each request to one member, and moves on to the next member when that one fails. */
export class Client {
  #options: ClientOptions;
  #member: number;

  constructor(options: ClientOptions) {
    if (options.urls.length === 0) throw new TypeError("urls must name at least one member");
    // `fetch` reports a malformed URL like a network failure, which would be retried.
    this.#options = { ...options, urls: options.urls.map((url) => new URL(url).href.replace(/\/$/, "")) };
    this.#member = Math.floor(Math.random() * options.urls.length);
  }

  /** Read a key, and return null if it does not exist. */
  async get(key: string): Promise<Entry | null> {
    try {
      return await this.request<Entry>("GET", `/kv/${segment(key)}`);
    } catch (error) {
      if (hasCode(error, "not-found")) return null;
      throw error;
    }
  }

  /** Store a value, and return its revision. */
  async put(
    key: string,
    value: string,
    options: { ttl?: number; if_revision?: string; if_token?: string } = {},
  ): Promise<string> {
    const body = { value, ...options };
    return (await this.request<{ revision: string }>("PUT", `/kv/${segment(key)}`, { body })).revision;
  }

  /** Delete a key, and return whether it existed. */
  async delete(key: string, options: { if_revision?: string } = {}): Promise<boolean> {
    return (await this.request<{ deleted: number }>("DELETE", `/kv/${segment(key)}`, { query: options })).deleted > 0;
  }

  /** Read all keys that start with `prefix`. To follow their changes, pass `revision` to `watch` as `since_revision`. */
  async list(prefix: string): Promise<{ entries: Entry[]; revision: string }> {
    type Page = { entries: Entry[]; revision: string; cursor: string | null };
    const entries: Entry[] = [];
    for (let cursor: string | undefined; ; ) {
      const page: Page = await this.request<Page>("GET", "/kv", { query: { prefix, cursor } });
      entries.push(...page.entries);
      if (page.cursor === null) return { entries, revision: page.revision };
      cursor = page.cursor;
    }
  }

  /** Yield each change of a key or prefix once and in order, until the loop is left or `signal` aborts. */
  watch(
    query: { key?: string; prefix?: string; since_revision?: string },
    signal?: AbortSignal,
  ): AsyncGenerator<KeyChanges> {
    return this.stream<KeyChanges>("/watch/kv", query, signal);
  }

  /** Add an item to a queue, and return its id. */
  async enqueue(
    queue: string,
    body: string,
    options: { id?: string; delay?: number; priority?: number; group?: string } = {},
  ): Promise<string> {
    const path = `/queues/${segment(queue)}/items`;
    return (await this.request<{ id: string }>("POST", path, { body: { body, ...options } })).id;
  }

  /** Open a session, which renews itself until you close it or it is lost. */
  async openSession(options: { ttl?: number; label?: string } = {}): Promise<Session> {
    // An attempt whose answer is lost leaves an empty session behind, which expires.
    type Opened = { session: string; ttl: number };
    const { answer, sent } = await this.retry<Opened>("POST", "/sessions", { body: options });
    return new Session(this, answer.session, answer.ttl, sent);
  }

  /** Call any route, with `path` relative to /v1. All attempts share one Idempotency-Key, so a write takes effect once. */
  async request<T>(method: string, path: string, options: RequestOptions = {}): Promise<T> {
    return (await this.retry<T>(method, path, options, method === "GET" ? undefined : crypto.randomUUID())).answer;
  }

  /** Try the members in turn until one gives a definite answer. `sent` starts when the successful attempt is sent. */
  async retry<T>(
    method: string,
    path: string,
    options: RequestOptions,
    idempotencyKey?: string,
  ): Promise<{ answer: T; sent: Stopwatch }> {
    const { session, waitS, signal, timeoutS = this.#options.timeoutS ?? 10 } = options;
    const headers = this.#headers({ "Tauraft-Session": session, "Idempotency-Key": idempotencyKey });
    const body = options.body && JSON.stringify(options.body);
    const started = new Stopwatch();
    const isWrite = method !== "GET";
    let mayBeApplied = false;
    for (let failures = 0; ; failures++) {
      if (signal?.aborted) throw mayBeApplied ? withUnknownOutcome(signal.reason) : signal.reason;
      const member = this.#member;
      const attempt = new Attempt(signal, timeoutS + (waitS ?? 0));
      const sent = new Stopwatch();
      let failure: unknown;
      let status: number | undefined;
      try {
        const query = { ...options.query, wait: waitS };
        const response = await this.#fetch(member, path, query, { method, headers, body, signal: attempt.signal });
        status = response.status;
        await throwIfFailed(response);
        return { answer: (await response.json()) as T, sent };
      } catch (error) {
        if (error instanceof TauraftError && error !== signal?.reason) {
          // A retry gets the cluster's first answer again, so a 409 covers all attempts. Other refusals, such as that
          // of an expired token, say nothing about an earlier attempt.
          const coversAll = status === 409 && error.code !== "request-id-reused";
          throw mayBeApplied && !coversAll ? withUnknownOutcome(error) : error;
        }
        mayBeApplied ||= isWrite && !(error instanceof NotAppliedYet);
        failure = error;
      } finally {
        attempt.end();
      }
      await this.#moveOn(member, failures, signal);
      if (started.elapsedS > RETRY_S && !signal?.aborted) {
        throw new TauraftError("unavailable", `no member answered within ${RETRY_S} s (${failure})`, "unknown");
      }
    }
  }

  /** Yield the events of any route under /v1/watch. After a failure, resume at the next member, for as long as it takes. */
  async *stream<T>(path: string, query: RequestOptions["query"] = {}, signal?: AbortSignal): AsyncGenerator<T> {
    let lastId: string | undefined;
    for (let failures = 0; !signal?.aborted; failures++) {
      const member = this.#member;
      const headers = this.#headers({ "Last-Event-ID": lastId });
      const attempt = new Attempt(signal, SILENCE_S);
      try {
        const response = await this.#fetch(member, path, query, { headers, signal: attempt.signal });
        await throwIfFailed(response);
        for await (const event of readEvents(response, attempt)) {
          // If the cause of an error event is permanent, the next attempt is refused with it.
          if (event.event === "error" || signal?.aborted) break;
          if (event.id !== undefined && event.id !== lastId) [lastId, failures] = [event.id, 0];
          if (event.event === undefined && event.data) yield JSON.parse(event.data) as T;
        }
      } catch (error) {
        if (error instanceof TauraftError && !signal?.aborted) throw error;
      } finally {
        attempt.end();
      }
      await this.#moveOn(member, failures, signal);
    }
  }

  #headers(optional: Record<string, string | undefined>): Headers {
    return new Headers(defined({ Authorization: `Bearer ${this.#options.token}`, ...optional }));
  }

  #fetch(member: number, path: string, query: RequestOptions["query"], init: RequestInit): Promise<Response> {
    const { urls, namespace, fetch: send = fetch } = this.#options;
    return send(`${urls[member]}/v1${path}?${new URLSearchParams(defined({ ...query, namespace }))}`, init);
  }

  /** Choose the member after `failed`, and pause for a random time that grows with each round of failures. */
  async #moveOn(failed: number, failures: number, signal?: AbortSignal): Promise<void> {
    if (signal?.aborted) return;
    const count = this.#options.urls.length;
    this.#member = (failed + 1) % count;
    await sleep(Math.random() * Math.min(0.05 * 2 ** Math.floor(failures / count), 1), signal);
  }
}

/** Owns locks and claims. A session that is lost stays lost: stop its work, close it, and open a new one. */
export class Session {
  #client: Client;
  #secret: string;
  #ttlS: number;
  #ended = new AbortController();
  /** Runs since the last request that renewed the session was sent. */
  #renewed: Stopwatch;
  #timer: ReturnType<typeof setTimeout> | undefined;

  /** Use `Client.openSession` to make a session. */
  constructor(client: Client, secret: string, ttlS: number, sent: Stopwatch) {
    this.#client = client;
    this.#secret = secret;
    this.#ttlS = ttlS;
    this.#renewed = sent;
    this.#keepAlive().catch((error) => this.#end(error));
  }

  /** Aborts when the session is lost or closed. */
  get signal(): AbortSignal {
    return this.#ended.signal;
  }

  /** Throw `session-lost` if the session has ended or its deadline has passed. */
  check(): void {
    if (this.#leftS() <= 0) this.#expire();
    this.signal.throwIfAborted();
  }

  /** End the session, which releases its locks and claims. If no member answers in time, the session expires instead. */
  async close(): Promise<void> {
    this.#end(new TauraftError("session-lost", "the session was closed"));
    const limit = new Attempt(undefined, this.#ttlS);
    await this.#client.request("DELETE", "/session", { session: this.#secret, signal: limit.signal }).catch(() => {});
    limit.end();
  }

  /** Call any route in this session. */
  async request<T>(method: string, path: string, options: Omit<RequestOptions, "session" | "signal"> = {}): Promise<T> {
    this.check();
    try {
      return await this.#client.request<T>(method, path, { ...options, session: this.#secret, signal: this.signal });
    } catch (error) {
      // After an unknown outcome, the session may hold a lock that nobody will release. Ending the session frees it.
      if (error instanceof TauraftError && (error.code === "session-lost" || error.outcome === "unknown")) {
        this.#end(error);
      }
      throw error;
    }
  }

  /** Wait for a lock. Throw `wait-timeout` if it is not free within `timeoutS`. */
  async acquire(name: string, timeoutS = Infinity): Promise<Hold> {
    const path = `/locks/${segment(name)}`;
    for (const waitS of polls(timeoutS)) {
      try {
        const { token } = await this.request<{ token: string }>("POST", `${path}/acquire`, { waitS });
        this.check();
        return this.#hold(path, token);
      } catch (error) {
        if (!hasCode(error, "wait-timeout")) throw error;
      }
    }
    throw new TauraftError("wait-timeout", `the lock ${name} was not free within ${timeoutS} s`);
  }

  /** Run `work` under a lock. Throw if the lock was lost before `work` ended. */
  async withLock<T>(name: string, work: (hold: Hold) => Promise<T>, timeoutS = Infinity): Promise<T> {
    const hold = await this.acquire(name, timeoutS);
    try {
      const result = await work(hold);
      hold.check();
      return result;
    } finally {
      await hold.release();
    }
  }

  /** Claim an item for `visibility` seconds. Return null if none is ready within `timeoutS`. */
  async claim(queue: string, options: { visibility?: number; timeoutS?: number } = {}): Promise<Claim | null> {
    const { timeoutS = Infinity, ...body } = options;
    for (const waitS of polls(timeoutS)) {
      const path = `/queues/${segment(queue)}/claim`;
      const [item] = (await this.request<{ claims: Claim[] }>("POST", path, { body, waitS })).claims;
      this.check();
      // A retry gets the claim of the first attempt, which may have ended since.
      if (item === undefined || item.expires_in === 0) continue;
      const settle = (action: string, body?: object) =>
        this.#client.request<void>("POST", `/claims/${item.token}/${action}`, { body });
      return {
        ...item,
        ack: () => settle("ack"),
        nack: (options) => settle("nack", options),
        extend: (seconds) => settle("extend", { seconds }),
      };
    }
    return null;
  }

  #hold(path: string, token: string): Hold {
    const held = new Attempt(this.signal);
    const noticeBreak = async () => {
      while (!held.signal.aborted) {
        await sleep(this.#ttlS / 3, held.signal);
        const options = { signal: held.signal };
        const answer = await this.#client
          .request<{ valid: boolean }>("GET", `${path}/tokens/${token}`, options)
          .catch(() => undefined); // the session's deadline covers a cluster that does not answer
        if (answer?.valid === false) held.end(new TauraftError("not-holder", "the lock's token is no longer valid"));
      }
    };
    void noticeBreak();
    let released: Promise<void> | undefined;
    const release = async () => {
      held.end(new TauraftError("not-holder", "the lock was released"));
      try {
        await this.request("POST", `${path}/release`, { body: { token } });
      } catch (error) {
        // The end of the session releases the lock too.
        if (!hasCode(error, "not-holder")) this.#end(error);
      }
    };
    return {
      token,
      signal: held.signal,
      check: () => {
        this.check();
        held.signal.throwIfAborted();
      },
      release: () => (released ??= release()),
    };
  }

  async #keepAlive(): Promise<void> {
    const ttlS = this.#ttlS;
    for (;;) {
      clearTimeout(this.#timer);
      this.#timer = setTimeout(() => this.#expire(), this.#leftS() * 1000);
      await sleep(ttlS / 3 - this.#renewed.elapsedS, this.signal);
      this.check(); // timers stop while the machine is suspended
      const options = { session: this.#secret, signal: this.signal, timeoutS: Math.min(ttlS / 5, 10) };
      let sent = this.#renewed;
      try {
        ({ sent } = await this.#client.retry("POST", "/session/keepalive", options));
      } catch (error) {
        if (!hasCode(error, "unavailable")) throw error;
      }
      this.check();
      this.#renewed = sent;
    }
  }

  /** Return the time until the session's deadline. */
  #leftS(): number {
    // The cluster counts the ttl from some time after the request was sent, so this deadline passes first. The margin
    // allows for clocks that run at different speeds.
    return this.#ttlS - Math.max(0.03 * this.#ttlS, 0.1) - this.#renewed.elapsedS;
  }

  #expire(): void {
    this.#end(new TauraftError("session-lost", "no keepalive succeeded before the session's deadline", "unknown"));
  }

  #end(cause: unknown): void {
    clearTimeout(this.#timer);
    const isLost = hasCode(cause, "session-lost");
    this.#ended.abort(isLost ? cause : new TauraftError("session-lost", `given up after ${cause}`, "unknown"));
  }
}

/**
 * Encode a key or name as one segment of a path.
 *
 * `fetch` resolves dot segments, so with plain slashes the key `uploads/../config` would address the key `config`. It
 * resolves `%2E` and `%2E%2E` too, so the names `.` and `..` cannot be sent at all.
 */
export function segment(name: string): string {
  if (["", ".", ".."].includes(name)) {
    throw new TauraftError("invalid-argument", `the name "${name}" cannot be sent in a URL; choose another one`);
  }
  return encodeURIComponent(name);
}

/**
 * Measures the time since it was made, by whichever of two clocks has advanced more.
 *
 * `performance.now()` stops while the machine is suspended, and `Date.now()` can be set back. If `Date.now()` is set
 * forward, a session or a retry is given up early, which is safe.
 */
class Stopwatch {
  #monotonicMs = performance.now();
  #wallMs = Date.now();

  get elapsedS(): number {
    return Math.max(performance.now() - this.#monotonicMs, Date.now() - this.#wallMs) / 1000;
  }
}

/** A member has declined one attempt, which had no effect and should be retried. */
class NotAppliedYet extends Error {}

/** An abort signal that follows its parent, and has a timeout that can be restarted. */
class Attempt {
  #controller = new AbortController();
  #timer: ReturnType<typeof setTimeout> | undefined;
  readonly signal = this.#controller.signal;

  constructor(parent: AbortSignal | undefined, timeoutS?: number) {
    this.setTimeout(timeoutS);
    const follow = () => this.end(parent?.reason);
    parent?.addEventListener("abort", follow);
    this.signal.addEventListener("abort", () => parent?.removeEventListener("abort", follow));
    if (parent?.aborted) follow();
  }

  setTimeout(seconds?: number): void {
    clearTimeout(this.#timer);
    if (seconds === undefined) return;
    this.#timer = setTimeout(() => this.end(new Error(`no answer within ${seconds} s`)), seconds * 1000);
  }

  end(reason?: unknown): void {
    clearTimeout(this.#timer);
    this.#controller.abort(reason);
  }
}

/** Throw a `TauraftError` if the response is a definite failure, and a plain `Error` if the request should be retried. */
async function throwIfFailed(response: Response): Promise<void> {
  if (response.ok) return;
  const text = await response.text();
  const summary = `status ${response.status}, ${text.slice(0, 300).trim()}`;
  const error = text.startsWith('{"error":') ? JSON.parse(text).error : undefined;
  if (RETRIED_STATUSES.includes(response.status)) {
    throw error?.outcome === "not-applied" ? new NotAppliedYet(summary) : new Error(summary);
  }
  if (error === undefined) throw new TauraftError("unexpected-response", summary, "unknown");
  throw new TauraftError(error.code, error.message, error.outcome, error.details);
}

/** Return a copy of a `TauraftError` with the outcome "unknown". Return any other error unchanged. */
function withUnknownOutcome(error: unknown): unknown {
  if (!(error instanceof TauraftError)) return error;
  return new TauraftError(error.code, error.message.slice(`${error.code}: `.length), "unknown", error.details);
}

/** Yield the fields of each server-sent event. This parses what tauraft sends, not the whole standard. */
async function* readEvents(response: Response, attempt: Attempt): AsyncGenerator<Record<string, string | undefined>> {
  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  let unfinished = "";
  for (;;) {
    attempt.setTimeout(SILENCE_S);
    const { done, value } = await reader.read();
    attempt.setTimeout(); // the time that the caller spends on an event is not silence
    if (done) return;
    const blocks = (unfinished + value).split("\n\n");
    unfinished = blocks.pop()!;
    for (const block of blocks) {
      const fields = block.split("\n").map((line) => /^([^:]*):? ?(.*)$/s.exec(line)!.slice(1));
      yield Object.fromEntries(fields);
    }
  }
}

/** Yield the `wait` of each long poll until `timeoutS` has passed. A server may end a poll earlier than it was asked to. */
function* polls(timeoutS: number): Generator<number> {
  const started = new Stopwatch();
  do yield Math.max(0, Math.min(POLL_S, Math.ceil((timeoutS - started.elapsedS) * 1000) / 1000));
  while (started.elapsedS < timeoutS);
}

/** Return after `seconds`, or as soon as `signal` aborts. */
function sleep(seconds: number, signal?: AbortSignal): Promise<void> {
  const pause = new Attempt(signal, Math.max(0, seconds)).signal;
  return new Promise((resolve) => (pause.aborted ? resolve() : pause.addEventListener("abort", () => resolve())));
}

function hasCode(error: unknown, code: string): boolean {
  return error instanceof TauraftError && error.code === code;
}

function defined(fields: Record<string, unknown>): [string, string][] {
  return Object.entries(fields).flatMap(([name, value]) => (value === undefined ? [] : [[name, String(value)]]));
}
