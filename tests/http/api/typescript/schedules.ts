// Manages a cron schedule through the generated types, and fails if a response is not the expected one.
//
// Usage: TOKEN=... node schedules.js HOST:PORT

import assert from "node:assert/strict";
import createClient from "openapi-fetch";
import type { paths } from "./api.js";

const headers = { Authorization: `Bearer ${process.env.TOKEN}` };
const api = createClient<paths>({ baseUrl: `http://${process.argv[2]}`, headers });
const params = { path: { name: "remind/7" } };

const body = { spec: "0 0 1 1 *", function: "remind", args: { user: 7 }, timeout: 60, run_now: true };
assert.equal((await api.PUT("/v1/cron/{name}", { params, body })).data?.name, "remind/7");
await api.POST("/v1/cron/{name}/update", { params, body: { timezone: "Asia/Tokyo", timeout: null } });

const job = (await api.GET("/v1/cron", { params: { query: { prefix: "remind/" } } })).data?.jobs[0];
assert.deepEqual([job?.timezone, job?.args, job?.options?.timeout], ["Asia/Tokyo", { user: 7 }, null]);

assert.equal((await api.POST("/v1/cron/{name}/cancel", { params })).data?.cancelled, 1);
assert.equal((await api.GET("/v1/cron/{name}/runs", { params })).data?.runs[0].reason, "cancelled");
assert.equal((await api.DELETE("/v1/cron/{name}", { params })).data?.deleted, true);
