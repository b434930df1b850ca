// Watches the prefix `watched/` with each version of the npm package `eventsource`, and leaves all resuming to it.
// Each line of output is a JSON array: the version, what has happened, and the event's data.
//
// Usage: TOKEN=... node watcher.mjs HOST:PORT...

const addresses = process.argv.slice(2);

for (const version of [3, 4, 5]) {
  const { EventSource } = await import(`eventsource${version}`);
  const note = (kind, data = null) => console.log(JSON.stringify([version, kind, data]));
  let attempts = 0;
  const source = new EventSource("http://127.0.0.1/v1/watch/kv?prefix=watched/", {
    // This adds the token, and chooses the next member as a load balancer would.
    fetch: (url, init) => {
      const { pathname, search } = new URL(url);
      const headers = { ...init.headers, Authorization: `Bearer ${process.env.TOKEN}` };
      return fetch(`http://${addresses[attempts++ % addresses.length]}${pathname}${search}`, { ...init, headers });
    },
  });
  let hasEvents = false;
  source.onopen = () => (hasEvents = false);
  source.addEventListener("position", () => ((hasEvents = true), note("position")));
  source.onmessage = ({ data }) => ((hasEvents = true), note("message", JSON.parse(data)));
  source.addEventListener("error", ({ data }) => {
    if (source.readyState === source.CLOSED) note("closed");
    else if (data !== undefined) note(hasEvents ? "interrupted" : "refused", JSON.parse(data));
  });
}
